//! Entry point of the `metasrv` binary. The subcommands are in the `command` module.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    metasrv_settings::build::set_commit(option_env!("GIT_COMMIT"), env!("BUILD_COMMIT"));
    metasrv::command::main()
}
