//! The storage of the service: each region is a map in memory, rebuilt from its log.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use datanode::prelude::*;
use datanode::{Abilities, FollowOutcome, Following, OpenRequest, Recovery, StoredRegion};
use embed::log::{Error, Logs, State, numbers_in};

/// The contents of one region. Its log has three kinds of lines:
///
/// - `put KEY VALUE` stores a pair.
/// - `take FROM EPOCH RANGE` marks a take-over, and clears the range. The pairs that were taken follow in the same entry.
/// - `range RANGE` records the region's keys, so that metasrv can recover them after a restore.
#[derive(Default)]
pub struct Pairs {
    /// Includes pairs that have left the region's range: another region may still have to take them over.
    pub values: BTreeMap<String, String>,
    /// The last `part.epoch` that was taken over from each region.
    taken: HashMap<RegionId, Epoch>,
    ranges: Vec<(Epoch, KeyRange)>,
    last_put: Epoch,
}

impl Pairs {
    fn has_taken(&self, part: &RegionPart) -> bool {
        self.taken.get(&part.from).is_some_and(|taken| *taken >= part.epoch)
    }
}

impl State for Pairs {
    fn apply(&mut self, epoch: Epoch, line: &str) -> Option<()> {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["put", key, value] => {
                self.values.insert(key.to_owned(), value.to_owned());
                self.last_put = epoch;
            }
            ["take", from, part_epoch, range] => {
                let range = parse_range(range)?;
                self.values.retain(|key, _| !range.has_key(key.as_bytes()));
                self.taken.insert(RegionId(from.parse().ok()?), Epoch(part_epoch.parse().ok()?));
            }
            ["range", range] => self.ranges.push((epoch, parse_range(range)?)),
            _ => return None,
        }
        Some(())
    }
}

pub struct Store(pub Logs<Pairs>);

impl Store {
    pub fn new(directory: &Path) -> io::Result<Store> {
        if directory.join("epochs").try_exists()? {
            let why = "contains data from an earlier version of this example. Use an empty directory";
            return Err(io::Error::other(format!("{} {why}", directory.display())));
        }
        Logs::new(directory).map(Store)
    }

    /// Stores pairs durably, unless a newer epoch has opened the region. Keys and values must not contain spaces or line feeds.
    pub async fn put(&self, region: RegionId, epoch: Epoch, pairs: &[(&str, &str)]) -> Result<(), Error> {
        let lines: Vec<String> = pairs.iter().map(|(key, value)| put_line(key, value)).collect();
        self.0.with(region, move |log| log.write(epoch, &lines)).await
    }

    /// Reads from memory. The caller must confirm the result with a `ReadGuard`.
    pub async fn get(&self, region: RegionId, key: &str) -> Result<Option<String>, Error> {
        let key = key.to_owned();
        self.0.with(region, move |log| log.catch_up().map(|_| log.state.values.get(&key).cloned())).await
    }

    /// Fences the source of a split or merge. Returns the lines that copy its pairs, or none if they were copied before.
    async fn take(&self, request: &OpenRequest, part: RegionPart) -> Result<Vec<String>, Error> {
        let RegionPart { from, epoch, range } = part.clone();
        if self.0.with(request.region, move |log| Ok(log.state.has_taken(&part))).await? {
            return Ok(Vec::new());
        }
        let request = request.clone();
        let copy = self.0.with(from, move |source| {
            source.fence(&request, request.source_epoch().unwrap_or(epoch))?;
            let mut lines = vec![format!("take {from} {epoch} {}", format_range(&range))];
            let pairs = source.state.values.iter().filter(|(key, _)| range.has_key(key.as_bytes()));
            lines.extend(pairs.map(|(key, value)| put_line(key, value)));
            Ok(lines)
        });
        copy.await
    }
}

#[async_trait]
impl RegionServer for Store {
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (region, epoch, owned) = (request.region, request.epoch, request.clone());
        self.0.keep(region);
        self.0.with(region, move |log| log.lead(&owned)).await?;
        let Some(range) = &request.range else { return Ok(()) };
        let (range, part) = (format!("range {}", format_range(range)), request.take_over.clone());
        let copy = match part.clone() {
            Some(part) => self.take(request, part).await?,
            None => Vec::new(),
        };
        // One entry holds the mark, the pairs and the range.
        let write = self.0.with(region, move |log| {
            // The step that writes checks the mark again, so that an attempt that lands late changes nothing.
            let is_late = part.is_some_and(|part| log.state.has_taken(&part));
            if is_late { log.write(epoch, &[range]) } else { log.write(epoch, &[copy, vec![range]].concat()) }
        });
        Ok(write.await?)
    }

    /// Called only for followers and the candidates of migrations, because `open_for_writing` is overridden. Reading ahead shortens the pause.
    async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        self.0.keep(region);
        self.newest_epoch(region).await.map(drop)
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.0.close(region);
        Ok(())
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(self.0.with(region, |log| log.catch_up()).await?)
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(()) // Every put is on the disk before it is acknowledged.
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn storage(&self) -> Option<Storage> {
        Some(self.0.storage())
    }

    fn takes_ranges(&self) -> bool {
        true // Each put is admitted by its key.
    }

    fn writes_until_refused(&self) -> bool {
        self.0.storage().fences // The log checks each put, and a `ReadGuard` confirms each get.
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
            .with_storage_instance(self.0.id.instance.as_deref())
            .with_recovery(self)
            .with_following(self)
    }
}

/// A follower keeps reading the log, so that a failover to this process has little left to read.
#[async_trait]
impl Following for Store {
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        _: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        let newest = self.newest_epoch(region).await?;
        Ok(if newest == epoch { FollowOutcome::Current } else { FollowOutcome::OtherEpoch(newest) })
    }

    fn serves_reads(&self) -> bool {
        false // The log applies each entry before the newest epoch is known.
    }
}

/// After a restore of the metadata, metasrv finds here the splits and merges that its snapshot lacks.
#[async_trait]
impl Recovery for Store {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let folder = self.0.directory.join("regions");
        let ids =
            tokio::task::spawn_blocking(move || numbers_in(&folder)).await.map_err(io::Error::from)??;
        let mut regions = Vec::new();
        for region in ids.into_iter().map(RegionId).filter(|region| *region > after).take(limit) {
            let describe = self.0.with(region, move |log| {
                let mut stored = StoredRegion::new(region, log.catch_up()?);
                stored.ranges = log.state.ranges.clone();
                let last_range = stored.ranges.last().map_or(Epoch(0), |(epoch, _)| *epoch);
                stored.unrecorded_writes = log.state.last_put > last_range;
                Ok(stored)
            });
            regions.push(describe.await?);
        }
        Ok(regions)
    }
}

fn put_line(key: &str, value: &str) -> String {
    format!("put {key} {value}")
}

/// Formats a range as `KEYSPACE,HASHED,START,END`, with the bounds in hexadecimal.
fn format_range(range: &KeyRange) -> String {
    let hex = |bound: &[u8]| bound.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    format!("{},{},{},{}", range.keyspace_id, range.hashed, hex(&range.start), hex(&range.end))
}

fn parse_range(text: &str) -> Option<KeyRange> {
    let bytes = |hex: &str| -> Option<Vec<u8>> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok()).collect()
    };
    let [keyspace, hashed, start, end] = text.split(',').collect::<Vec<_>>()[..] else { return None };
    let (keyspace_id, hashed) = (keyspace.parse().ok()?, hashed.parse().ok()?);
    Some(KeyRange { keyspace_id, hashed, start: bytes(start)?, end: bytes(end)? })
}
