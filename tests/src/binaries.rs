//! Finds the programs under test.
//!
//! Cargo builds only the programs of a test's own package. `make` builds the others beforehand, and names their directory in
//! `METASRV_BIN_DIR`. Without that variable, a debug build of a test asks Cargo for the same build.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use parking_lot::Mutex;

use crate::metactl::{Run, run};

/// Returns the path of a program under test: `metasrv`, `metactl`, `datanode`, or another program of the workspace.
pub fn binary(name: &str) -> PathBuf {
    static BUILT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if let Some(directory) = std::env::var_os("METASRV_BIN_DIR") {
        return Path::new(&directory).join(name);
    }
    let mut built = BUILT.lock();
    if profile_directory().ends_with("debug") && !built.contains(name) {
        build(name);
        built.extend(["metasrv", "metactl", "datanode", name].map(str::to_owned));
    }
    profile_directory().join(name)
}

/// The programs of one version. By default those of this build.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Programs {
    directory: Option<PathBuf>,
}

impl Programs {
    /// Those in this directory.
    pub fn at(directory: &Path) -> Programs {
        Programs { directory: Some(directory.to_owned()) }
    }

    /// One of them, by its name.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.as_ref().map_or_else(|| binary(name), |directory| directory.join(name))
    }

    /// Runs a command line that begins with the program's name. `home` is its working directory and its home. Its only other
    /// variables are made-up S3 keys.
    pub async fn run(&self, home: &Path, line: &str) -> Run {
        let (program, arguments) = line.split_once(' ').expect("a program and its arguments");
        let mut command = tokio::process::Command::new(self.path(program));
        command.args(arguments.split(' ')).current_dir(home).env_clear().env("HOME", home);
        command.envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "made-up")));
        run(command).await
    }

    /// Like [`Programs::run`], but panics unless the command succeeds.
    pub async fn succeed(&self, home: &Path, line: &str) {
        let ended = self.run(home, line).await;
        assert_eq!(ended.code, 0, "{line}: {ended:?}");
    }
}

/// The directory that cargo builds into: the one above `debug` and `release`.
pub fn target_directory() -> PathBuf {
    profile_directory().parent().expect("debug and release stand in the target directory").to_owned()
}

/// `target/debug` or `target/release`, whichever this test was built into.
fn profile_directory() -> PathBuf {
    let own = std::env::current_exe().expect("a process knows its own binary");
    // Cargo puts a test into `build/PACKAGE/HASH/out`, and an example into `examples`.
    let depth = match own.parent().and_then(|directory| directory.file_name()?.to_str()) {
        Some("out") => 5,
        Some("examples") => 2,
        _ => 1,
    };
    own.ancestors().nth(depth).expect("the binary is in a target directory").to_owned()
}

/// Builds `metasrv`, `metactl`, `datanode` and this program, unless they are up to date.
fn build(name: &str) {
    let mut command = Command::new(env!("CARGO"));
    command.args(["programs", "--quiet", "--bin", name]).current_dir(env!("CARGO_MANIFEST_DIR"));
    // Cargo sets these for a test. Some build scripts watch them, so passing them on would recompile dependencies.
    for (variable, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| variable.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(variable);
        }
    }
    let status = command.env("CARGO_TARGET_DIR", target_directory()).status().expect("cargo runs");
    assert!(status.success(), "the programs under test do not build: {command:?}");
}
