//! Tests of clusters that ask for more than the older programs beside them can do.
//!
//! `make test-upgrade` runs tests of clusters in which every second process is of another version. A test that needs what only
//! this version does names that in its first line, and is skipped there:
//!
//! ```text
//! if beside_older("a datanode names the storage of its regions") {
//!     return;
//! }
//! ```
//!
//! `tools/test-mixed.sh` counts what was skipped, and fails where nothing is left of a file.

use std::io::Write as _;
use std::panic::Location;
use std::path::Path;

/// Whether processes of a version without this behaviour take part. If so, the test is noted as skipped.
///
/// The other version has it if its own test asks for it in the same words: `METASRV_OTHER_SOURCE` is where its sources are.
#[track_caller]
pub fn beside_older(behaviour: &str) -> bool {
    if std::env::var_os("METASRV_OTHER_BIN_DIR").is_none() {
        return false;
    }
    let file = Location::caller().file();
    if let Some(other) = std::env::var_os("METASRV_OTHER_SOURCE")
        && names(&Path::new(&other).join(file), behaviour)
    {
        return false;
    }
    let thread = std::thread::current();
    let skipped = format!("{file}: {}: needs: {behaviour}\n", thread.name().unwrap_or("a test"));
    eprint!("skipped: {skipped}");
    if let Some(list) = std::env::var_os("TEST_NEEDS_NEWER") {
        // One write for each line: tests run beside one another.
        let mut list = std::fs::File::options().create(true).append(true).open(list).expect("the list opens");
        list.write_all(skipped.as_bytes()).expect("the list of skipped tests can be written");
    }
    true
}

/// Whether the test file of the other version asks for this behaviour.
fn names(file: &Path, behaviour: &str) -> bool {
    std::fs::read_to_string(file).is_ok_and(|text| text.contains(&format!("{behaviour:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_whose_test_asks_for_the_same_has_it() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "if beside_older(\n    \"regions have colours\",\n) {")
            .expect("it is writable");
        assert!(names(file.path(), "regions have colours"));
        assert!(!names(file.path(), "regions have"));
        assert!(!names(Path::new("/nonexistent"), "regions have colours"));
    }
}
