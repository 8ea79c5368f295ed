//! The interruption test on regions on a bucket. sim/README.md describes it.

use std::process::ExitCode;

use metasrv_sim::interruptions::{self, Object};

/// A case allocates and frees many small messages, which this allocator does faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    interruptions::main(Object::default())
}
