//! The object `sweep/state`: the data that sweeps have marked, and what they need not look at again.
//!
//! Losing this object, or one version of it, only delays deletions. So concurrent sweeps simply overwrite it. If it cannot be
//! parsed, it may be someone else's. The marks then go to a name with the storage's id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use datanode::RegionId;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::identity::{self, LAYOUT, fingerprint};
use crate::node::Node;
use crate::{engine, records};

pub(crate) const PATH: &str = "sweep/state";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct State {
    layout: u32,
    /// By the path of a record or a database.
    marks: BTreeMap<String, Mark>,
    /// Deleted regions without data, each with the tag of its record.
    finished_regions: BTreeMap<u64, u64>,
    /// Deleted databases of the other regions.
    finished_databases: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Mark {
    /// Changes with the record and with each write.
    fingerprint: u64,
    at_ms: i64,
}

pub(super) struct Marks {
    path: Path,
    stored: State,
    /// Has only the marks that this sweep has confirmed.
    next: State,
    now_ms: i64,
}

impl Marks {
    pub async fn load(node: &Node) -> Result<Marks, Error> {
        let (path, stored) = match read(node, &PATH.into()).await? {
            Some(stored) => (PATH.into(), stored),
            None => {
                let path = format!("{PATH}-{}", node.stored_id).into();
                let stored = read(node, &path).await?;
                (path, stored.unwrap_or_default())
            }
        };
        let next = State { layout: LAYOUT, marks: BTreeMap::new(), ..stored.clone() };
        Ok(Marks { path, stored, next, now_ms: node.engines.clock.now().timestamp_millis() })
    }

    /// Marks `path`, and returns whether it has had the same `version` and the same last log objects for `keep`.
    pub fn is_due(&mut self, path: &str, version: u64, objects: &[ObjectMeta], keep: Duration) -> bool {
        let logs: BTreeSet<&str> = objects.iter().map(|object| object.location.as_ref()).collect();
        let last_logs: BTreeMap<&str, &str> =
            logs.into_iter().filter_map(|path| path.split_once("/wal/")).collect();
        let fingerprint =
            fingerprint(&last_logs.iter().fold(version.to_string(), |all, (path, log)| all + path + log));
        let known = self.stored.marks.get(path).copied().filter(|mark| mark.fingerprint == fingerprint);
        let mark = known.unwrap_or(Mark { fingerprint, at_ms: self.now_ms });
        let is_due =
            Duration::from_millis(self.now_ms.saturating_sub(mark.at_ms).try_into().unwrap_or(0)) >= keep;
        if !keep.is_zero() {
            self.next.marks.insert(path.to_owned(), mark);
        }
        is_due
    }

    pub fn is_region_finished(&self, region: RegionId, record: &ObjectMeta) -> bool {
        self.stored.finished_regions.get(&region.0) == Some(&records::tag(record))
    }

    pub fn finish_region(&mut self, region: RegionId, record: &ObjectMeta) {
        self.next.finished_regions.insert(region.0, records::tag(record));
    }

    pub fn is_database_finished(&self, path: &str) -> bool {
        self.stored.finished_databases.contains(path)
    }

    pub fn finish_database(&mut self, path: &str) {
        self.next.marks.remove(path);
        self.next.finished_databases.insert(path.to_owned());
    }

    pub async fn save(mut self, node: &Node) -> Result<(), Error> {
        let State { finished_regions, finished_databases, .. } = &mut self.next;
        finished_databases.retain(|path| {
            engine::parse_path(path).is_some_and(|(id, _)| !finished_regions.contains_key(&id.0))
        });
        if self.next != self.stored {
            node.bucket().put(&self.path, identity::serialize(&self.next)?.into()).await?;
        }
        Ok(())
    }
}

/// Returns `None` if the object cannot be parsed.
async fn read(node: &Node, path: &Path) -> Result<Option<State>, Error> {
    match node.bucket().get(path).await {
        Err(object_store::Error::NotFound { .. }) => Ok(Some(State { layout: LAYOUT, ..State::default() })),
        found => match identity::parse(path, &found?.bytes().await?) {
            Err(Error::Invalid(why)) if identity::is_damaged(&why) => Ok(None),
            parsed => parsed.map(Some),
        },
    }
}
