//! The object `backups/NAME.json`, which lists the objects of one backup.

use std::collections::BTreeMap;

use datanode::RegionId;
use serde::{Deserialize, Serialize};

use super::transfer::{read_text, write};
use super::{BackupReport, list};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::identity::serialize;

/// The version of the backup format.
const FORMAT: u32 = 1;

const FOLDER: &str = "backups";

/// The folder of the copied objects, which all backups share.
pub(super) const DATA: &str = "data";

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    /// The CRC-32 of `index` as compact JSON.
    checksum: u32,
    index: T,
}

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Index {
    pub name: String,
    pub regions: u64,
    pub without_regions: Vec<u64>,
    /// The small and the empty objects by path.
    pub texts: BTreeMap<String, String>,
    pub objects: Vec<Entry>,
    /// For each database, the checkpoints of clones that the backup lacks. A restore deletes them.
    pub stray_pins: BTreeMap<String, Vec<String>>,
}

/// One copied object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Entry {
    pub path: String,
    /// Tells apart the objects that have had this path, as after a restore. 0 for a table, whose name is unique.
    pub tag: u64,
    pub size: u64,
    pub crc: u32,
}

impl Entry {
    /// Returns the path of the copy.
    pub fn blob(&self) -> String {
        let (folder, name) = self.path.rsplit_once('/').unwrap_or_default();
        format!("{DATA}/{folder}/{:x}-{:08x}-{name}", self.tag, self.crc)
    }

    /// The inverse of [`Entry::blob`].
    pub fn from_blob(blob: &str, size: u64) -> Option<Entry> {
        let (folder, name) = blob.strip_prefix(DATA)?.strip_prefix('/')?.rsplit_once('/')?;
        let [tag, crc, name] = name.splitn(3, '-').collect::<Vec<_>>()[..] else { return None };
        let (tag, crc) = (u64::from_str_radix(tag, 16).ok()?, u32::from_str_radix(crc, 16).ok()?);
        Some(Entry { path: format!("{folder}/{name}"), tag, size, crc })
    }

    pub fn matches(&self, bytes: &[u8]) -> bool {
        (bytes.len() as u64, crc32fast::hash(bytes)) == (self.size, self.crc)
    }
}

/// Returns the names of the whole backups, the oldest first.
pub(super) async fn names(bucket: &Bucket) -> Result<Vec<String>, Error> {
    let objects = list(bucket, FOLDER).await?;
    let mut names: Vec<String> = objects
        .iter()
        .filter_map(|object| Some(object.location.filename()?.strip_suffix(".json")?.to_owned()))
        .collect();
    names.sort();
    Ok(names)
}

impl Index {
    pub async fn load(bucket: &Bucket, name: &str) -> Result<Index, Error> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let path = format!("{FOLDER}/{name}.json");
        let damaged = || {
            Error::Invalid(format!("the index {path} is damaged. Choose an older backup with --backup NAME"))
        };
        let text = read_text(bucket, &path).await?.ok_or_else(damaged)?;
        let text = text.trim_start_matches('\u{feff}');
        let Header { format } = serde_json::from_str(text).map_err(|_| damaged())?;
        if format != FORMAT {
            return Err(Error::Invalid(format!(
                "backup {name} has format {format}, and this datanode reads format {FORMAT}. Upgrade the datanode"
            )));
        }
        let Envelope::<Index> { checksum, index, .. } = serde_json::from_str(text).map_err(|_| damaged())?;
        if crc32fast::hash(&serialize(&index)?) == checksum { Ok(index) } else { Err(damaged()) }
    }

    /// Writes the index, and reads it back.
    pub async fn save(&self, bucket: &Bucket) -> Result<(), Error> {
        let envelope = Envelope { format: FORMAT, checksum: crc32fast::hash(&serialize(self)?), index: self };
        write(bucket, &format!("{FOLDER}/{}.json", self.name), serialize(&envelope)?).await?;
        Index::load(bucket, &self.name).await.map(drop)
    }

    pub fn report(&self, copied_bytes: u64) -> BackupReport {
        BackupReport {
            name: self.name.clone(),
            regions: self.regions,
            without_regions: self.without_regions.iter().copied().map(RegionId).collect(),
            bytes: self.objects.iter().map(|entry| entry.size).sum(),
            copied_bytes,
            storage_id: String::new(),
        }
    }
}
