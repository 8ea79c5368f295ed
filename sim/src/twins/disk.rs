//! The storage of a site. It follows the SDK's manual, and records the ranges of its regions and a catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use datanode::{Catalog, Epoch, KeyRange, OpenRequest, Recovery, RegionError, RegionId, StoredRegion};
use parking_lot::{Mutex, MutexGuard};

/// The id of a site's shared storage.
pub(super) const STORAGE: &str = "data";

/// The kinds of storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Rejects the writes of replaced writers.
    Fencing,
    /// Compares epochs when a region opens, but accepts every write.
    Lenient,
    /// Writes to the data of a storage that fences, but neither raises nor compares its epochs.
    Blind,
    /// Stores nothing, as a sidecar's. Each region runs a program that stops slowly.
    Singleton,
    /// Each datanode has its own lenient storage, and names none.
    Private,
}

impl Kind {
    /// The kinds that all datanodes of a site share. Only leases protect a singleton, so it has a double share.
    pub const SHARED: [Kind; 5] =
        [Kind::Fencing, Kind::Fencing, Kind::Lenient, Kind::Singleton, Kind::Singleton];

    pub fn fences(self) -> bool {
        self == Kind::Fencing
    }
}

/// A handle to a storage. Clones share one state.
#[derive(Clone, Default)]
pub(super) struct Disk(Arc<Mutex<Content>>);

/// The content of a [`Disk`].
#[derive(Clone, Default)]
pub(super) struct Content {
    installation: u64,
    entries: BTreeSet<String>,
    pub regions: BTreeMap<u64, Region>,
    /// Whether every open fails. The regions that are open stay writable.
    pub refuses_opens: bool,
}

/// The stored state of one region id.
#[derive(Clone, Default)]
pub(super) struct Region {
    /// The highest epoch, and the serial number of the process that has claimed it.
    pub claim: (Epoch, u64),
    /// The number of each key's last put.
    pub pairs: BTreeMap<u8, u64>,
    /// The serial of the keyspace's creation and the first key, at the first open. Only the invariants read them.
    pub origin: Option<(u64, Vec<u8>)>,
    ranges: Vec<(Epoch, KeyRange)>,
    /// The epoch of the last take-over from each source.
    markers: BTreeMap<RegionId, Epoch>,
}

impl Disk {
    pub fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }

    /// Returns an independent storage with the same content.
    pub fn copy(&self) -> Disk {
        Disk(Arc::new(Mutex::new(self.content().clone())))
    }
}

impl Content {
    /// Binds the storage to the first installation that uses it.
    fn bind(&mut self, installation: u64) -> Result<(), RegionError> {
        if self.installation == 0 {
            self.installation = installation;
        }
        match installation == 0 || installation == self.installation {
            true => Ok(()),
            false => Err(RegionError::new("the storage belongs to another installation")),
        }
    }

    /// Raises a region's epoch, as the first step of an open.
    pub fn claim(&mut self, request: &OpenRequest, process: u64) -> Result<(), RegionError> {
        if self.refuses_opens {
            return Err(RegionError::new("the storage cannot be reached"));
        }
        self.bind(request.installation)?;
        let region = self.regions.entry(request.region.0).or_default();
        if region.claim.0 >= request.epoch && region.claim != (request.epoch, process) {
            return Err(RegionError::fenced(region.claim.0));
        }
        region.claim = (request.epoch, process);
        Ok(())
    }

    /// Performs the take-over and records the range, as the last step of an open.
    pub fn adopt(&mut self, request: &OpenRequest, process: u64, creation: u64) -> Result<(), RegionError> {
        self.claim(request, process)?;
        let Some(range) = &request.range else { return Ok(()) };
        let markers = self.regions.entry(request.region.0).or_default().markers.clone();
        let pending = request.take_over.as_ref().filter(|it| markers.get(&it.from) < Some(&it.epoch));
        if let Some((part, epoch)) = pending.zip(request.source_epoch()) {
            let source = self.regions.entry(part.from.0).or_default();
            if source.claim.0 < epoch {
                source.claim = (epoch, process);
            }
            let mut moved = source.pairs.clone();
            moved.retain(|key, _| part.range.has_key(&[*key]));
            let region = self.regions.entry(request.region.0).or_default();
            region.pairs.retain(|key, _| !part.range.has_key(&[*key]));
            region.pairs.extend(moved);
            region.markers.insert(part.from, part.epoch);
        }
        let region = self.regions.entry(request.region.0).or_default();
        region.ranges.push((request.epoch, range.clone()));
        region.origin.get_or_insert_with(|| (creation, range.start.clone()));
        Ok(())
    }
}

#[async_trait]
impl Recovery for Disk {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let stored = |(id, region): (&u64, &Region)| {
            let mut stored = StoredRegion::new(RegionId(*id), region.claim.0);
            stored.ranges.clone_from(&region.ranges);
            stored
        };
        Ok(self.content().regions.range(after.0 + 1..).take(limit).map(stored).collect())
    }
}

#[async_trait]
impl Catalog for Disk {
    async fn installation(&self) -> Result<u64, RegionError> {
        Ok(self.content().installation)
    }

    async fn entries(&self) -> Result<Vec<String>, RegionError> {
        Ok(self.content().entries.iter().cloned().collect())
    }

    async fn add_entry(&self, installation: u64, entry: &str) -> Result<(), RegionError> {
        let mut content = self.content();
        content.bind(installation)?;
        content.entries.insert(entry.to_owned());
        Ok(())
    }
}
