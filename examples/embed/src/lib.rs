//! The fenced log file of the `embed` example. It is a library so that `examples/queue` can use it too.

pub mod log;
