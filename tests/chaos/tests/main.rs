//! Tests of the fault harness: its checks and arithmetic, and short runs of `chaos` on real processes.

#![allow(clippy::unwrap_used, clippy::panic)]

mod chaos;
mod chaos_connections;
mod chaos_containment;
mod chaos_disasters;
mod chaos_fleet;
mod chaos_followers;
mod chaos_mixed;
mod chaos_regions;
mod chaos_sidecars;

use std::path::Path;
use std::time::Duration;

use metasrv_tests::process::Process;

/// Time limit of a quick run, which takes less than a minute on an idle machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(230);

/// The output of a run.
struct Printed(String);

impl Printed {
    /// Returns the value of a figure.
    fn figure(&self, name: &str) -> f64 {
        let rest = self.0.lines().find_map(|line| line.strip_prefix(&format!("figure {name} ")));
        rest.and_then(|rest| rest.split(' ').next()?.parse().ok())
            .unwrap_or_else(|| panic!("{name} is missing:\n{}", self.0))
    }
}

/// Runs `chaos --quick` with the words of `line`, and asserts its exit code.
async fn run_quickly(line: &str, code: i32) -> Printed {
    let (directory, arguments) = (tempfile::tempdir().unwrap(), line.split(' ').chain(["--quick"]));
    let mut process =
        Process::start("chaos", Path::new(env!("CARGO_BIN_EXE_chaos")), arguments, directory.path());
    let status = process.ended(RUN_TIMEOUT).await;
    assert_eq!(status.code(), Some(code), "{}", process.log());
    Printed(process.log())
}

/// Returns whether a test that needs network namespaces must be skipped.
fn lacks_namespaces() -> bool {
    metasrv_tests::skip::unless(metasrv_chaos::world::network::check_tools())
}
