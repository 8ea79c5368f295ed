//! Tells a storage's own objects from those of other people, who may share its prefix. This module does no I/O.
//!
//! A name counts only if it has exactly the form that a datanode or the engine writes. `docs/reference/formats.md` lists them.

use datanode::RegionId;
use object_store::ObjectMeta;

use crate::{catalog, engine, identity, records, sweep};

/// The folder of the objects that test the bucket. Each has a random part in its name.
pub(crate) const SCRATCH: &str = "scratch";

/// The folders of one database.
const DATABASE_FOLDERS: [&str; 5] = ["wal", "manifest", "compacted", "compactions", "gc"];

/// The kind of one of a storage's objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Identity,
    Home,
    CatalogEntry,
    SweepMarks,
    Record(RegionId),
    /// An empty object of a log.
    Fence,
    Log,
    Table,
    Manifest,
    /// The state of the engine's compactor or collector.
    EngineState,
}

impl Kind {
    /// Returns `None` for an object that is no part of a storage.
    pub fn of_object(object: &ObjectMeta) -> Option<Kind> {
        Kind::of_path(object.location.as_ref(), object.size)
    }

    pub fn of_path(path: &str, size: u64) -> Option<Kind> {
        let number = |name: &str, extension| name.strip_suffix(extension).and_then(padded_number);
        match path.split('/').collect::<Vec<_>>()[..] {
            [identity::PATH] => Some(Kind::Identity),
            [identity::HOMES, id] => is_hex(id, 32).then_some(Kind::Home),
            [catalog::FOLDER, entry] => (size == 0 && is_entry(entry)).then_some(Kind::CatalogEntry),
            [records::FOLDER, id] => padded_number(id).map(|id| Kind::Record(RegionId(id))),
            [engine::FOLDER, _, _, folder, name] => {
                engine::parse_path(database_of(path))?;
                match (folder, name) {
                    ("wal", _) => {
                        number(name, ".sst").map(|_| if size == 0 { Kind::Fence } else { Kind::Log })
                    }
                    ("manifest", _) => number(name, ".manifest").map(|_| Kind::Manifest),
                    ("compacted", _) => {
                        name.strip_suffix(".sst").filter(|id| is_ulid(id)).map(|_| Kind::Table)
                    }
                    ("compactions", _) => number(name, ".compactions").map(|_| Kind::EngineState),
                    ("gc", "manifest.boundary" | "compactions.boundary") => Some(Kind::EngineState),
                    _ => None,
                }
            }
            _ => {
                let rest = path.strip_prefix(sweep::MARKS)?;
                let is_marks = rest.is_empty() || rest.strip_prefix('-').is_some_and(|id| is_hex(id, 32));
                is_marks.then_some(Kind::SweepMarks)
            }
        }
    }
}

/// Returns the path of the database that has the object at `path`.
pub(crate) fn database_of(path: &str) -> &str {
    path.match_indices('/').nth(2).map_or(path, |(end, _)| &path[..end])
}

/// Returns whether this is the empty object by which some S3 servers and consoles show the prefix, or one of a storage's folders.
pub(crate) fn is_folder(object: &ObjectMeta) -> bool {
    let path = object.location.as_ref();
    let is_in_database = || engine::parse_path(database_of(path)).is_some();
    object.size == 0
        && match path.split('/').collect::<Vec<_>>()[..] {
            ["" | engine::FOLDER | records::FOLDER | catalog::FOLDER | identity::HOMES | "sweep"] => true,
            [engine::FOLDER, region] => plain_number(region).is_some(),
            [engine::FOLDER, _, _] => is_in_database(),
            [engine::FOLDER, _, _, folder] => is_in_database() && DATABASE_FOLDERS.contains(&folder),
            _ => false,
        }
}

/// Parses a number without a sign or leading zeros.
pub(crate) fn plain_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number: &u64| number.to_string() == text)
}

fn padded_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number: &u64| format!("{number:020}") == text)
}

pub(crate) fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_ulid(text: &str) -> bool {
    text.len() == 26 && text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Accepts the entries of later versions too, which a backup must keep: a version, a kind, and further parts.
fn is_entry(word: &str) -> bool {
    let mut parts = word.split('-');
    parts.next().and_then(plain_number).is_some()
        && parts.next().is_some_and(|kind| kind.starts_with(|first: char| first.is_ascii_lowercase()))
        && word.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z' | b'-'))
}
