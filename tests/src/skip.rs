//! The rule for a test that needs a tool or a permission that the machine lacks.
//!
//! In CI the test fails. Elsewhere it is skipped, and the skip is recorded so that the run can list it.

use std::fs::OpenOptions;
use std::io::Write;

/// Returns whether the calling test must be skipped, which is the case unless `available` is `Ok`.
///
/// The error says what is missing and names the command that cures it. It is printed, and appended as
/// `TEST: reason` to the file that `TEST_SKIPPED` names, if that variable is set.
///
/// # Panics
///
/// If `available` is an error and the variable `CI` is not empty.
#[must_use]
pub fn unless(available: Result<(), String>) -> bool {
    let Err(reason) = available else { return false };
    assert!(
        std::env::var_os("CI").is_none_or(|ci| ci.is_empty()),
        "a test may not be skipped in CI: {reason}"
    );
    // The test harness names each test's thread after the test.
    let test = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let line = format!("{test}: {}\n", reason.replace('\n', " "));
    eprint!("skipped {line}");
    if let Some(path) = std::env::var_os("TEST_SKIPPED").filter(|path| !path.is_empty()) {
        // A single append, so that the lines of concurrent tests do not interleave.
        let appended = OpenOptions::new().create(true).append(true).open(&path);
        let appended = appended.and_then(|mut file| file.write_all(line.as_bytes()));
        appended.unwrap_or_else(|error| panic!("cannot record the skip in {}: {error}", path.display()));
    }
    true
}
