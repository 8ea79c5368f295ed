//! The setting `initial-fencing`.
