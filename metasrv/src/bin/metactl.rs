//! The program `metactl`. Its commands are in the crate `metasrv-ctl`.

fn main() -> std::process::ExitCode {
    metasrv_ctl::main()
}
