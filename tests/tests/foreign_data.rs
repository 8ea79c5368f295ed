//! A datanode leaves the foreign files in its directories unchanged, and closes its own to other users.
