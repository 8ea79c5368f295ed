//! The command line and the connection errors of `datanode`.
