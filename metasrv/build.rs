//! Sets `BUILD_COMMIT` to the commit that is being built, or to an empty string if it is unknown.
//! `datanode/reference/build.rs` is a link to this file.
//!
//! The sources, in order: the file that `cargo package` adds to a crate; the repository. Only release builds ask the
//! repository. They must then be rebuilt after each commit, which in a debug build would recompile every test that
//! imports this crate. For the same reason, each `main` reads the variable `GIT_COMMIT` itself.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let commit = packaged_commit().or_else(checked_out_commit).unwrap_or_default();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}

fn packaged_commit() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(info.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn checked_out_commit() -> Option<String> {
    if std::env::var("PROFILE").ok()? != "release" {
        return None;
    }
    // Sources that were unpacked inside an unrelated repository must not report that repository's commit.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // The reflog changes with each commit, even if the branch's reference was packed before.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would rerun this script in every build if it had to watch a missing file.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
