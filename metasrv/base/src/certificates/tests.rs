//! Tests of the certificates for trials, and of the files that they may replace.

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use super::*;

const SET: CertificateSet<'static> = CertificateSet {
    hosts: &[],
    nodes: &[1],
    cluster: 0,
    domain: "test",
    valid_for: Duration::from_secs(60),
};

fn contents(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = directory.read_dir().unwrap().map(Result::unwrap);
    entries.map(|it| (it.file_name().into_string().unwrap(), std::fs::read(it.path()).unwrap())).collect()
}

/// Puts each kind of foreign file under each name, into an empty directory and into one with a complete set.
#[test]
fn a_file_that_the_authority_did_not_issue_is_never_replaced() {
    let other = tempfile::tempdir().unwrap();
    write(other.path(), &SET).unwrap();
    for (name, of_other) in contents(other.path()) {
        for has_set in [false, true] {
            for foreign in [Some(&of_other[..]), Some(b"notes"), Some(b""), None] {
                let directory = tempfile::tempdir().unwrap();
                let path = directory.path().join(&name);
                if has_set {
                    write(directory.path(), &SET).unwrap();
                    std::fs::remove_file(&path).unwrap();
                }
                match foreign {
                    Some(content) => std::fs::write(&path, content).unwrap(),
                    None => symlink(other.path().join(&name), &path).unwrap(),
                }
                let before = contents(directory.path());
                let result = write(directory.path(), &SET);
                assert!(matches!(result, Err(CertificateSetError::Foreign(_))), "{name}: {result:?}");
                assert_eq!(contents(directory.path()), before, "{name}");
            }
        }
    }
}

#[test]
fn the_authority_of_a_cluster_is_no_test_authority() {
    let (directory, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
    let made = Authority::create_for_cluster(now..now + SET.valid_for).unwrap();
    Pair::new(directory.path(), "ca").write(&made).unwrap();
    assert!(matches!(write(directory.path(), &SET), Err(CertificateSetError::Foreign(_))));
}

#[test]
fn a_second_run_keeps_the_authority_and_completes_an_interrupted_one() {
    let directory = tempfile::tempdir().unwrap();
    write(directory.path(), &SET).unwrap();
    let before = contents(directory.path());
    std::fs::remove_file(directory.path().join("admin.key")).unwrap();
    write(directory.path(), &SET).unwrap();
    let after = contents(directory.path());
    assert!(after.keys().eq(before.keys()));
    for (name, content) in after {
        assert_eq!(content == before[&name], name.starts_with("ca."), "{name}");
        let mode = directory.path().join(&name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name}");
    }
}

#[test]
fn a_separate_directory_holds_only_what_datanodes_need() {
    let [directory, for_datanodes, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    for _ in 0..2 {
        write_apart(directory.path(), Some(for_datanodes.path()), &SET).unwrap();
    }
    let files = contents(for_datanodes.path());
    assert_eq!(Vec::from_iter(files.keys()), ["ca.pem", "datanode-1.key", "datanode-1.pem"]);
    assert_eq!(files["ca.pem"], contents(directory.path())["ca.pem"]);
    let refused =
        write_apart(other.path(), Some(for_datanodes.path()), &CertificateSet { nodes: &[], ..SET });
    assert!(matches!(refused, Err(CertificateSetError::Foreign(_))));
    assert_eq!(contents(for_datanodes.path()), files);
}
