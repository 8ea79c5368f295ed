//! Entry point of the `datanode` binary. The implementation is in the `datanode_reference` library.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    datanode_reference::main()
}
