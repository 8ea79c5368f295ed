//! Entry point of the `datanode` binary. The implementation is in the `datanode_reference` library.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    metasrv_settings::build::set_commit(option_env!("GIT_COMMIT"), env!("BUILD_COMMIT"));
    datanode_reference::main()
}
