//! `make test-upgrade`: clusters of the programs of two versions, and a rolling upgrade from one to the other under load.
//!
//! Prints `figure <name> <value> <unit>` lines and writes all figures to `figures/upgrade.json` in the target directory. Fails
//! where a region is read-only while it need not be, or moves; where an admin call fails; where an acknowledged put is
//! lost. What is done is in `tests/src/upgrade/run.rs`.
//!
//! With `--keep` the old programs write a fixture instead: `tests/compat/README.md`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use metasrv_tests::binaries::Programs;
use metasrv_tests::figures::Figures;
use metasrv_tests::upgrade::keep::Fixture;
use metasrv_tests::upgrade::run::run;

#[derive(Parser)]
#[command(about = "Clusters of two versions, and a rolling upgrade from one to the other under load")]
struct Options {
    /// Where metasrv, metactl and datanode of the old version are
    #[arg(long)]
    old: PathBuf,
    /// The same of the new one
    #[arg(long, required_unless_present = "keep")]
    new: Option<PathBuf>,
    /// Only have the old version write this fixture
    #[arg(long, value_name = "FIXTURE", requires = "into")]
    keep: Option<Fixture>,
    /// The directory for the fixture
    #[arg(long, value_name = "DIRECTORY")]
    into: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    if let (Some(fixture), Some(into)) = (options.keep, &options.into) {
        let old = std::path::absolute(&options.old).expect("a directory");
        fixture.write(&Programs::at(&old), into).await;
        return ExitCode::SUCCESS;
    }
    let directories = [options.old, options.new.unwrap_or_default()];
    for directory in &directories {
        for name in ["metasrv", "metactl", "datanode"] {
            if !directory.join(name).is_file() {
                eprintln!("error: there is no program {}", directory.join(name).display());
                return ExitCode::FAILURE;
            }
        }
    }
    let [Ok(old), Ok(new)] = directories.each_ref().map(|directory| directory.canonicalize()) else {
        eprintln!("error: these cannot be read: {directories:?}");
        return ExitCode::FAILURE;
    };
    if old == new {
        eprintln!("error: both versions are in {}: this would prove nothing", old.display());
        return ExitCode::FAILURE;
    }
    let mut figures = Figures::default();
    // What does not work panics, with a message: then there are no figures, or those that say what was wrong.
    let (old, new) = (Programs::at(&old), Programs::at(&new));
    let ran = std::panic::AssertUnwindSafe(run(&old, &new, &mut figures));
    let ran = futures_util::FutureExt::catch_unwind(ran).await;
    match figures.write("upgrade") {
        Ok(path) => eprintln!("written to {}", path.display()),
        Err(error) => eprintln!("error: the figures cannot be written: {error}"),
    }
    if ran.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
