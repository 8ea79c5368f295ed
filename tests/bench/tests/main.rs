//! Quick runs of the benchmarks and of `make scale`, which check that they work.

#![allow(clippy::unwrap_used, clippy::panic)]

mod bench;
mod scale;
