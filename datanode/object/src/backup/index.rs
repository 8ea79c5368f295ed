//! The object `backups/NAME.json`, which lists the objects of one backup.

use std::collections::BTreeMap;
use std::time::SystemTime;

use chrono::{DateTime, NaiveDateTime, Utc};
use datanode::RegionId;
use serde::{Deserialize, Serialize};

use super::coverage::Coverage;
use super::transfer::{read_text, write};
use super::{BackupReport, list};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::identity::serialize;
use crate::names::Kind;

/// The version of the backup format.
const FORMAT: u32 = 1;

const FOLDER: &str = "backups";

/// The name of a backup is the time at which it began.
const NAME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The folder of the copied objects, which all backups share.
pub(super) const DATA: &str = "data";

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    /// The CRC-32 of `index` as compact JSON.
    checksum: u32,
    index: T,
    /// See [`Index::is_audited`]. Release 0.1.4 ignores a new field here, but would compute another checksum for one in `index`.
    #[serde(default)]
    audited: bool,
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
    /// Whether the backup has accounted for all keys that its records lack. Release 0.1.4 did not.
    #[serde(skip)]
    pub is_audited: bool,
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

/// Returns the name of a backup that begins now.
pub(super) fn new_name() -> String {
    DateTime::<Utc>::from(SystemTime::now()).format(NAME_FORMAT).to_string()
}

/// Returns the names of the finished backups, the oldest first.
pub(super) async fn names(bucket: &Bucket) -> Result<Vec<String>, Error> {
    let name = |path: &str| {
        let name = path.strip_prefix(FOLDER)?.strip_prefix('/')?.strip_suffix(".json")?;
        let time = NaiveDateTime::parse_from_str(name, NAME_FORMAT).ok()?;
        Some(time.format(NAME_FORMAT).to_string()).filter(|own| own == name)
    };
    let mut names: Vec<String> =
        list(bucket, FOLDER).await?.iter().filter_map(|it| name(it.location.as_ref())).collect();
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
        let Header { format } = serde_json::from_str(&text).map_err(|_| damaged())?;
        if format != FORMAT {
            return Err(Error::Invalid(format!(
                "backup {name} has format {format}, and this datanode reads format {FORMAT}. Upgrade the datanode"
            )));
        }
        let Envelope::<Index> { checksum, mut index, audited, .. } =
            serde_json::from_str(&text).map_err(|_| damaged())?;
        if crc32fast::hash(&serialize(&index)?) != checksum {
            return Err(damaged());
        }
        index.is_audited = audited;
        // Release 0.1.4 also noted other people's objects below `catalog/` and `homes/`.
        index.texts.retain(|path, text| Kind::of_path(path, text.len() as u64).is_some());
        Ok(index)
    }

    /// Writes the index, and reads it back.
    pub async fn save(&self, bucket: &Bucket) -> Result<(), Error> {
        let checksum = crc32fast::hash(&serialize(self)?);
        let envelope = Envelope { format: FORMAT, checksum, index: self, audited: self.is_audited };
        write(bucket, &format!("{FOLDER}/{}.json", self.name), serialize(&envelope)?).await?;
        Index::load(bucket, &self.name).await.map(drop)
    }

    /// Describes the keys that the backup lacks without an account.
    fn gaps(&self) -> Vec<String> {
        if self.is_audited {
            return Vec::new();
        }
        let (mut records, mut catalog) = (BTreeMap::new(), Vec::new());
        for (path, text) in &self.texts {
            match Kind::of_path(path, text.len() as u64) {
                Some(Kind::Record(id)) => records.extend(serde_json::from_str(text).ok().map(|it| (id, it))),
                Some(Kind::CatalogEntry) => catalog.extend(path.rsplit('/').next().map(str::to_owned)),
                _ => {}
            }
        }
        Coverage::new(&records, &catalog).gaps().iter().map(ToString::to_string).collect()
    }

    pub fn report(&self, copied_bytes: u64) -> BackupReport {
        BackupReport {
            name: self.name.clone(),
            regions: self.regions,
            without_regions: self.without_regions.iter().copied().map(RegionId).collect(),
            bytes: self.objects.iter().map(|entry| entry.size).sum(),
            copied_bytes,
            gaps: self.gaps(),
            ..BackupReport::default()
        }
    }
}
