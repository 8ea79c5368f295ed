//! The program `metactl`. Its commands are in the crate `metasrv-ctl`.

fn main() -> std::process::ExitCode {
    metasrv_settings::build::set_commit(option_env!("GIT_COMMIT"), env!("BUILD_COMMIT"));
    metasrv_ctl::main()
}
