//! Finds out why a file is not a readable snapshot: it was packed, converted as text, or is another kind of file.
//!
//! A conversion can destroy the binary records. A repair for one is therefore offered only if the repaired
//! bytes pass the checksum.

use super::{FORMAT, MAX_HEADER_BYTES, decode};

/// The reason why a file is not a readable snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Diagnosis {
    pub cause: String,
    /// A shell command that reads the file on stdin, and writes the snapshot to stdout.
    pub filter: Option<String>,
}

/// Containers and other file types: the offset of the signature, the signature, the cause and the filter.
const SIGNATURES: [(usize, &[u8], &str, Option<&str>); 10] = [
    (0, b"\x1f\x8b", "is compressed with gzip", Some("gzip -dc")),
    (0, b"\x28\xb5\x2f\xfd", "is compressed with zstd", Some("zstd -dc")),
    (0, b"\xfd7zXZ\0", "is compressed with xz", Some("xz -dc")),
    (0, b"BZh", "is compressed with bzip2", Some("bzip2 -dc")),
    (0, b"\x04\x22\x4d\x18", "is compressed with lz4", Some("lz4 -dc")),
    (0, b"PK\x03\x04", "is a zip archive", Some("funzip")),
    (257, b"ustar", "is a tar archive", Some("tar -xOf -")),
    (0, b"bWV0YXNydi1zbmFwc2hvdDog", "is encoded as base64", Some("base64 -d")),
    (
        16,
        b"\xed\xda\x0c\xed",
        "is a snapshot of etcd, not of metasrv. `etcdutl snapshot restore` reads it",
        None,
    ),
    (0, b"redb", "is an embedded store, not a snapshot. Pass its directory to --embedded", None),
];

/// The byte order mark of UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Returns the cause for `bytes` that [`decode`] rejects, or `None` if the decoder's own error is the best one.
pub(super) fn diagnose(bytes: &[u8]) -> Option<Diagnosis> {
    let has =
        |offset: usize, signature: &[u8]| bytes.get(offset..).is_some_and(|it| it.starts_with(signature));
    if !has(0, FORMAT.as_bytes())
        && let Some((.., cause, filter)) =
            SIGNATURES.iter().find(|(offset, signature, ..)| has(*offset, signature))
    {
        return Some(Diagnosis { cause: format!("the file {cause}"), filter: filter.map(str::to_owned) });
    }
    diagnose_utf16(bytes).or_else(|| diagnose_text(bytes))
}

fn diagnose_utf16(bytes: &[u8]) -> Option<Diagnosis> {
    let (encoding, unit): (&str, fn([u8; 2]) -> u16) = match bytes {
        [0xff, 0xfe, ..] => ("UTF-16", u16::from_le_bytes),
        [0xfe, 0xff, ..] => ("UTF-16", u16::from_be_bytes),
        [b'm', 0, b'e', 0, ..] => ("UTF-16LE", u16::from_le_bytes),
        [0, b'm', 0, b'e', ..] => ("UTF-16BE", u16::from_be_bytes),
        _ => return None,
    };
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(unit).collect();
    let text = String::from_utf16_lossy(&units);
    let text = text.trim_start_matches('\u{feff}');
    if !text.starts_with(FORMAT) {
        return None;
    }
    let latin1: Vec<u8> = text.chars().filter_map(|character| u8::try_from(character).ok()).collect();
    let originals = [("UTF-8", text.as_bytes()), ("ISO-8859-1", &latin1)];
    let original = originals.iter().find(|(_, repaired)| decode(repaired).is_ok());
    let filter = original.map(|(target, _)| format!("iconv -f {encoding} -t {target}"));
    Some(conversion("was converted to UTF-16, as by `>` in PowerShell", filter))
}

/// Detects bytes before the header, converted line endings and bytes after the last record, also together.
fn diagnose_text(bytes: &[u8]) -> Option<Diagnosis> {
    let (mut causes, mut filters) = (Vec::new(), Vec::new());
    let start = bytes.windows(FORMAT.len()).take(MAX_HEADER_BYTES).position(|it| it == FORMAT.as_bytes())?;
    let (before, rest) = bytes.split_at_checked(start)?;
    if !before.is_empty() {
        causes.push(match before {
            BYTE_ORDER_MARK => "starts with a byte order mark",
            _ => "has other text before the snapshot",
        });
        filters.push(format!("tail -c +{}", start.saturating_add(1)));
    }
    let mut repaired = rest.to_vec();
    let mut header = rest.split(|byte| *byte == b'\n').take_while(|line| !line.is_empty());
    match rest.get(FORMAT.len()..).unwrap_or_default() {
        [b'\r', next, ..] if *next != b'\n' && *next != b'\r' => {
            causes.push("has CR line endings, as after a transfer as text");
        }
        [b' ' | b'\t', ..] => causes.push("has spaces at the end of its lines, as after editing it as text"),
        _ if header.any(|line| line.ends_with(b"\r")) => {
            causes.push("has CRLF line endings, as after a transfer as text or through a terminal");
            filters.push(r"perl -pe 's/\r\n/\n/'".to_owned());
            let mut next = rest.iter().skip(1);
            repaired.retain(|byte| (next.next(), *byte) != (Some(&b'\n'), b'\r'));
        }
        _ => {}
    }
    if let Some(length) = stated_length(&repaired).filter(|length| *length < repaired.len()) {
        repaired.truncate(length);
        if decode(&repaired).is_ok() {
            causes.push("has extra bytes after the last record");
            filters.push(format!("head -c {length}"));
        }
    }
    let filter = decode(&repaired).is_ok().then(|| filters.join(" | "));
    (!causes.is_empty()).then(|| conversion(&causes.join(", and "), filter))
}

/// Returns the length that a snapshot has according to its header.
fn stated_length(bytes: &[u8]) -> Option<usize> {
    let end = bytes.windows(2).take(MAX_HEADER_BYTES).position(|two| two == b"\n\n")?;
    let header = std::str::from_utf8(bytes.get(..end)?).ok()?;
    let body: usize = header.lines().find_map(|line| line.strip_prefix("body-bytes: "))?.parse().ok()?;
    end.checked_add(2)?.checked_add(body)
}

fn conversion(cause: &str, filter: Option<String>) -> Diagnosis {
    let damage = if filter.is_some() { "" } else { ". Its binary records are damaged" };
    Diagnosis { cause: format!("the file {cause}{damage}"), filter }
}
