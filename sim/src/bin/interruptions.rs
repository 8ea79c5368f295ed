//! The interruption test on the reference datanode's storage. sim/README.md describes it.

use std::process::ExitCode;

use metasrv_sim::interruptions::{self, Reference};

/// A case allocates and frees many small messages, which this allocator does faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    interruptions::main(Reference)
}
