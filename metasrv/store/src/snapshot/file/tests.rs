//! Checks that snapshot files round-trip, and that damaged files are rejected with a reason.

use proptest::prelude::*;

use super::*;

fn snapshot(records: &[(&str, &[u8])]) -> Snapshot {
    let records: Vec<SavedRecord> = records
        .iter()
        .map(|(key, value)| SavedRecord { key: (*key).to_owned(), value: value.to_vec() })
        .collect();
    let counts = records.iter().map(|saved| (saved.key.clone(), 1)).collect();
    let header = Header {
        prefix: "/metasrv".to_owned(),
        installation: 0xabc,
        source: "etcd 1f".to_owned(),
        revision: 12,
        taken_at_ms: 1_769_860_800_123,
        taken_by: "metactl 0.1.0".to_owned(),
        high_water_marks: HighWaterMarks { term: 3, epoch: 5, region: 7 },
        counts,
    };
    Snapshot { header, records }
}

fn sample() -> Snapshot {
    snapshot(&[("installation", &[1, 0, 10, 10]), ("region", b"\n\nsha256: x"), ("zero", b"")])
}

#[test]
fn a_snapshot_is_read_back_as_it_was_written() {
    let (bytes, digest) = encode(&sample());
    assert_eq!(decode(&bytes), Ok((sample(), digest)));
    let head = String::from_utf8_lossy(&bytes);
    for line in [
        "prefix: /metasrv\n",
        "revision: 12\n",
        "taken-at: 2026-01-31T12:00:00.123Z\n",
        "records-region: 1\n",
    ] {
        assert!(head.contains(line), "{line:?} is not in its header:\n{head}");
    }
}

#[test]
fn what_is_wrong_is_named() {
    let (bytes, _) = encode(&sample());
    let (mut cut, mut longer, mut flipped) = (bytes.clone(), bytes.clone(), bytes.clone());
    cut.truncate(bytes.len() - 3);
    longer.push(0);
    *flipped.last_mut().expect("a byte") ^= 1;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let altered = text.replacen("revision: 12", "revision: 13", 1).into_bytes();
    let newer = text.replacen("metasrv-snapshot: 1", "metasrv-snapshot: 2", 1).into_bytes();
    for (bytes, part) in [
        (cut, "truncated: the records should have"),
        (longer, "damaged: the records should have"),
        (flipped, "damaged: its sha256 should be"),
        (altered, "damaged: its sha256 should be"),
        (newer, "format \"2\", but this version reads only format 1"),
        (bytes.get(..40).unwrap_or_default().to_vec(), "truncated: it ends within the header"),
        (bytes.get(..9).unwrap_or_default().to_vec(), "truncated: it ends within the header"),
        (b"hello\n".to_vec(), "not a snapshot"),
        (Vec::new(), "the file is empty"),
    ] {
        let why = decode(&bytes).expect_err(part);
        assert!(why.contains(part), "{part:?} is not said: {why}");
    }
}

fn diagnose(bytes: &[u8]) -> (String, Option<String>) {
    match decode_file(Path::new("a"), bytes) {
        Err(FileError::Damaged { why, filter, .. }) => (why, filter),
        other => panic!("{other:?}"),
    }
}

/// Runs a shell filter over `input`.
fn run_filter(filter: &str, input: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, input).expect("the file is writable");
    let mut shell = std::process::Command::new("sh");
    shell
        .args(["-c", filter])
        .stdin(file.reopen().expect("the file exists"))
        .output()
        .expect("sh runs")
        .stdout
}

/// Checks that the cause is named, and that the offered command yields the original bytes.
#[test]
fn a_packed_or_converted_snapshot_is_repaired_by_the_offered_command() {
    let (bytes, _) = encode(&snapshot(&[("installation", b"\xff\r\n\x80\n")]));
    let crlf: Vec<u8> =
        bytes.iter().flat_map(|byte| if *byte == b'\n' { vec![b'\r', b'\n'] } else { vec![*byte] }).collect();
    let utf16: Vec<u8> = [0xff, 0xfe].into_iter().chain(bytes.iter().flat_map(|byte| [*byte, 0])).collect();
    for (changed, cause) in [
        (run_filter("gzip", &bytes), "compressed with gzip"),
        (run_filter("base64", &bytes), "encoded as base64"),
        (crlf.clone(), "CRLF line endings"),
        (utf16, "converted to UTF-16"),
        ([b"\xef\xbb\xbf", &bytes[..]].concat(), "byte order mark"),
        ([&bytes[..], b"\n"].concat(), "extra bytes after the last record"),
        ([b"reading all records\r\n", &crlf[..], b"FILE -\r\n"].concat(), "other text before the snapshot"),
    ] {
        let (why, filter) = diagnose(&changed);
        assert!(why.contains(cause), "{cause}: {why}");
        assert_eq!(run_filter(&filter.expect(cause), &changed), bytes, "{cause}");
    }
}

#[test]
fn no_repair_is_offered_if_a_conversion_destroyed_records() {
    let (bytes, _) = encode(&snapshot(&[("installation", b"\xff")]));
    let (why, filter) = diagnose(String::from_utf8_lossy(&bytes).replace('\n', "\r\n").as_bytes());
    assert!(why.contains("CRLF") && why.contains("damaged"), "{why}");
    assert_eq!(filter, None);
    let text = String::from_utf8_lossy(&bytes);
    assert!(diagnose(text.replace('\n', " \n").as_bytes()).0.contains("spaces at the end of its lines"));
    assert!(diagnose(text.replace('\n', "\r").as_bytes()).0.contains("has CR line endings"));
    assert!(diagnose(text.replace("/metasrv\n", "/metasrv\r\n").as_bytes()).0.contains("CRLF"));
    assert_eq!(diagnose(b"PK\x03\x04").0, "the file is a zip archive");
    assert!(diagnose(&bytes[..bytes.len() - 1]).0.contains("truncated"));
}

#[test]
fn a_file_takes_its_place_whole_and_for_its_owner_alone() {
    use std::os::unix::fs::PermissionsExt as _;

    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("a.snapshot");
    fs::write(&path, "before").expect("it can be written");
    write(&path, &sample(), false).expect_err("the file exists");
    assert_eq!(fs::read(&path).expect("it is there"), b"before");
    let (length, digest) = write(&path, &sample(), true).expect("it is written");
    assert_eq!(read(&path).expect("it is read"), (sample(), digest));
    let metadata = fs::metadata(&path).expect("it is there");
    assert_eq!((metadata.len(), metadata.permissions().mode() & 0o777), (length, 0o600));
    assert_eq!(fs::read_dir(directory.path()).expect("a list").count(), 1, "nothing stays beside it");
    let nowhere = directory.path().join("no/such/a.snapshot");
    let error = write(&nowhere, &sample(), false).expect_err("there is no directory").to_string();
    assert!(error.contains("no/such/a.snapshot") && error.contains("No such file"), "{error}");
    assert!(read(&nowhere).is_err());
}

proptest! {
    /// Checks that changing any byte of a file never yields a different snapshot or a panic.
    #[test]
    fn no_altered_byte_is_taken(at in any::<prop::sample::Index>(), flip in 1_u8..) {
        let (mut bytes, digest) = encode(&sample());
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        match decode(&bytes) {
            Err(_) => {}
            Ok(read) => prop_assert_eq!(read, (sample(), digest)),
        }
    }

    #[test]
    fn garbage_is_refused(mut bytes in prop::collection::vec(any::<u8>(), 0..300), headed in any::<bool>()) {
        if headed {
            bytes.splice(0..0, FORMAT.bytes().chain(*b"\nbody-bytes: 3\nsha256: a\n\n"));
        }
        prop_assert!(decode_file(Path::new("a"), &bytes).is_err());
    }
}
