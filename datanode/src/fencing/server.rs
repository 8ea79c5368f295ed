//! Runs the contract test against a [`RegionServer`], through the calls that the SDK makes in production.
//!
//! Regions `2n` and `2n + 1` form the range keyspace `n`, and each key starts with `n`. So the test also
//! suits a storage that keeps the pairs of all regions in one table.

use std::collections::HashMap;
use std::ops::Range;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::KeyRange;
use parking_lot::{Mutex, MutexGuard};

use super::connection::{Connection, Failure, Part, Record};
use crate::{FollowOutcome, Following, OpenOptions, OpenRequest, RegionError, RegionPart, RegionServer};

/// Id of the metasrv installation that opens regions in the test.
pub(super) const INSTALLATION: u64 = 1;

/// All keys that the test writes.
const ALL_KEYS: Range<u64> = 0..u64::MAX;

/// The reads and writes of a [`RegionServer`], which the contract test needs besides the server's own
/// methods. Keys and values are short ASCII strings without white space.
#[async_trait]
pub trait TestedServer: RegionServer {
    /// Writes `pairs` under `epoch`, as the service does with a [`WriteGuard`](crate::WriteGuard). `Ok`
    /// acknowledges them.
    ///
    /// # Errors
    /// As for [`Connection::append`].
    async fn put(&self, region: RegionId, epoch: Epoch, pairs: Vec<(String, String)>) -> Result<(), Failure>;

    /// Returns the pairs of an open region or a follower, as the service reads them. If a key appears twice, its last value
    /// counts. The test drops keys outside the region's range, and confirms the read as a
    /// [`ReadGuard`](crate::ReadGuard) does. It scans followers too, unless they serve no reads.
    ///
    /// # Errors
    /// The region cannot be read.
    async fn scan(&self, region: RegionId) -> Result<Vec<(String, String)>, Failure>;

    /// Returns whether the server refuses an [`OpenRequest`] of another installation. If `false`, that case
    /// is skipped.
    fn checks_installation(&self) -> bool {
        false
    }

    /// Restarts the storage as a power failure would. See [`Connection::restart_storage`].
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips the case.
    async fn restart_storage(&self) -> Result<(), Failure> {
        Err(Failure::Unsupported("TestedServer::restart_storage is not implemented".to_owned()))
    }

    /// Compacts the region under the given epoch. See [`Connection::compact`].
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips the case.
    async fn compact(&self, _region: RegionId, _epoch: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported("TestedServer::compact is not implemented".to_owned()))
    }
}

/// A [`Connection`] that opens regions with [`RegionServer::open_for_writing`], and confirms reads with
/// [`RegionServer::newest_epoch`]. Take-overs are checked if the server [takes
/// ranges](RegionServer::takes_ranges), and followers if it offers [`Following`].
/// `examples/embed/src/tests.rs` shows its use.
#[derive(Debug)]
pub struct ServerConnection<S> {
    server: S,
    /// The epoch and keys of each region's last successful open.
    opened: Mutex<HashMap<RegionId, (Epoch, KeyRange)>>,
}

impl<S: TestedServer> ServerConnection<S> {
    /// Wraps the server of one [`Process`](super::Process).
    pub fn new(server: S) -> ServerConnection<S> {
        ServerConnection { server, opened: Mutex::default() }
    }

    fn opened(&self) -> MutexGuard<'_, HashMap<RegionId, (Epoch, KeyRange)>> {
        self.opened.lock()
    }

    fn request(&self, region: RegionId, epoch: Epoch, keys: &Range<u64>) -> OpenRequest {
        let mut request = OpenRequest::new(region, epoch);
        request.installation = INSTALLATION;
        if self.server.takes_ranges() { request.with_range(range(region, keys)) } else { request }
    }

    fn following(&self) -> Result<&dyn Following, Failure> {
        let following = self.server.abilities().following;
        following.ok_or_else(|| Failure::Unsupported("the server does not offer `Following`".to_owned()))
    }

    async fn open_with(&self, request: OpenRequest) -> Result<Vec<Record>, Failure> {
        self.server.open_for_writing(&request).await.map_err(failure)?;
        let keys = request.range.unwrap_or_else(|| range(request.region, &ALL_KEYS));
        self.opened().insert(request.region, (request.epoch, keys.clone()));
        self.records(request.region, &keys).await
    }

    async fn records(&self, region: RegionId, keys: &KeyRange) -> Result<Vec<Record>, Failure> {
        let record = |(key, value): (String, String)| {
            let number = key.split_once('-').and_then(|(_, number)| number.parse().ok());
            let record = number.zip(value.parse().ok()).map(|(key, value)| Record { key, value });
            record.ok_or_else(|| Failure::Unknown(format!("the pair {key:?}, {value:?} was never written")))
        };
        let pairs = self.server.scan(region).await?;
        pairs.into_iter().filter(|(key, _)| keys.has_key(key.as_bytes())).map(record).collect()
    }
}

#[async_trait]
impl<S: TestedServer> Connection for ServerConnection<S> {
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        self.open_with(self.request(region, epoch, &ALL_KEYS)).await
    }

    async fn open_range(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Range<u64>,
        part: Option<Part>,
    ) -> Result<Vec<Record>, Failure> {
        if !self.server.takes_ranges() {
            return Err(Failure::Unsupported("the server does not support key ranges".to_owned()));
        }
        let mut request = self.request(region, epoch, &keys);
        if let Some(Part { from, epoch, keys }) = part {
            request = request.with_take_over(RegionPart { from, epoch, range: range(from, &keys) });
        }
        self.open_with(request).await
    }

    async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure> {
        let pairs = batch.iter().map(|record| (key(region, record.key), record.value.to_string()));
        self.server.put(region, epoch, pairs.collect()).await
    }

    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        let opened = self.opened().get(&region).cloned();
        let (epoch, keys) = opened.ok_or_else(|| Failure::Unknown(format!("region {region} is not open")))?;
        let records = self.records(region, &keys).await?;
        let newest = self.newest_epoch(region).await?;
        if newest == epoch { Ok(records) } else { Err(Failure::Refused { newest }) }
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
        self.server.newest_epoch(region).await.map_err(failure)
    }

    async fn open_follower(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        self.following()?;
        self.server.open(region, OpenOptions::new(epoch)).await.map_err(failure)
    }

    async fn follow(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        let range = self.request(region, epoch, &ALL_KEYS).range;
        match self.following()?.follow(region, epoch, range.as_ref()).await {
            Ok(FollowOutcome::Current) => Ok(()),
            Ok(FollowOutcome::OtherEpoch(newest)) => Err(Failure::Refused { newest }),
            Ok(FollowOutcome::Unavailable(why)) | Err(RegionError { message: why, .. }) => {
                Err(Failure::Unknown(why))
            }
        }
    }

    async fn read_follower(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        if !self.following()?.serves_reads() {
            return Err(Failure::Unsupported("the server's followers serve no reads".to_owned()));
        }
        self.records(region, &range(region, &ALL_KEYS)).await
    }

    async fn close_follower(&self, region: RegionId) -> Result<(), Failure> {
        self.server.close(region).await.map_err(failure)
    }

    async fn promote(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        self.open_with(OpenRequest { is_upgrade: true, ..self.request(region, epoch, &ALL_KEYS) }).await
    }

    async fn restart_storage(&self) -> Result<(), Failure> {
        self.server.restart_storage().await
    }

    async fn compact(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        self.server.compact(region, epoch).await
    }

    async fn open_for_another_installation(&self, region: RegionId, epoch: Epoch) -> Result<(), Failure> {
        if !self.server.checks_installation() {
            return Err(Failure::Unsupported("TestedServer::checks_installation returns false".to_owned()));
        }
        let mut request = self.request(region, epoch, &ALL_KEYS);
        request.installation = INSTALLATION + 1;
        // Any error is a refusal here. The server should name no epoch, because metasrv would retry with a
        // higher one.
        let opened = self.server.open_for_writing(&request).await;
        opened.map_err(|error| Failure::Refused { newest: error.storage_epoch.unwrap_or_default() })
    }
}

fn failure(error: RegionError) -> Failure {
    match error.storage_epoch {
        Some(newest) => Failure::Refused { newest },
        None => Failure::Unknown(error.message),
    }
}

/// Formats a numeric test key as a string. The strings sort in numeric order.
fn key(region: RegionId, number: u64) -> String {
    format!("{:020}-{number:020}", region.0 / 2)
}

fn range(region: RegionId, keys: &Range<u64>) -> KeyRange {
    let [start, end] = [keys.start, keys.end].map(|number| key(region, number).into_bytes());
    KeyRange { keyspace_id: region.0 / 2, start, end, hashed: false }
}
