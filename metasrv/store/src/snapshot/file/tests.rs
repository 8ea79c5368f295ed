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

#[test]
fn a_packed_or_converted_snapshot_is_refused() {
    let (bytes, _) = encode(&snapshot(&[("installation", b"\xff\r\n\x80\n")]));
    let text = String::from_utf8_lossy(&bytes);
    for (changed, cause) in [
        ([b"\x1f\x8b", &bytes[..]].concat(), "not a snapshot"),
        (text.replace('\n', "\r\n").into_bytes(), "not a snapshot"),
        (text.as_bytes().to_vec(), "damaged"),
        ([&bytes[..], b"\n"].concat(), "damaged"),
        (bytes[..bytes.len() - 1].to_vec(), "truncated"),
    ] {
        let why = decode(&changed).expect_err(cause);
        assert!(why.contains(cause), "{cause}: {why}");
    }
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
