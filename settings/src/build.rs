//! The version and the commit of the running program.
//!
//! Only the crates of the programs know the commit at compile time, and each `main` passes it to
//! [`set_commit`]. A new commit therefore recompiles no library.

use std::sync::OnceLock;

/// The version that all crates of the workspace share.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Number of hexadecimal digits that programs show.
const COMMIT_DIGITS: usize = 7;

static COMMIT: OnceLock<String> = OnceLock::new();

/// Records the commit that the program was built from. `given` is the build's variable `GIT_COMMIT`, which overrides the
/// commit that the build script has `detected`. Only the first call has an effect.
pub fn set_commit(given: Option<&str>, detected: &str) {
    let commit = given.filter(|commit| !commit.is_empty()).unwrap_or(detected);
    COMMIT.get_or_init(|| commit.chars().take_while(char::is_ascii_hexdigit).take(COMMIT_DIGITS).collect());
}

/// Returns the abbreviated commit that the program was built from, or an empty string if it is unknown.
pub fn commit() -> &'static str {
    COMMIT.get().map_or("", String::as_str)
}

/// Returns this program's version for `--version` and logs, such as `0.1.1 (93f02f1)`.
pub fn version_with_commit() -> String {
    format_version(VERSION, commit())
}

/// Formats a version with its commit, or alone if the commit is unknown.
pub fn format_version(version: &str, commit: &str) -> String {
    if commit.is_empty() { version.to_owned() } else { format!("{version} ({commit})") }
}
