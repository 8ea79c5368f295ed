//! The part of this example that `examples/queue` also uses.

pub mod log;
