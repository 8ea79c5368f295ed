//! The etcd watch that feeds the standby's mirror and the route table. It has its own connections, so a
//! silent member does not affect other store requests.
//!
//! etcd sends nothing on an idle watch, so progress notifications are requested. A notification carries the
//! revision of the responding member. It does not prove that all events up to that revision were delivered:
//! etcd 3.4.23 sometimes sends it too early (etcd issue 15220).
//!
//! Since 3.5.22, etcd answers progress requests only once the watch's start revision exists. Watches
//! therefore start at the revision that is already cached, and skip its events. This way a healthy member
//! responds even if nothing is ever written.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{
    Client, Error, EventType, GetOptions, GetResponse, WatchOptions, WatchResponse, WatchStream,
};
use tokio::time::{Interval, MissedTickBehavior};

use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use super::error::classify;
use super::store::{EtcdStore, to_record};
use crate::schema::keys::Keys;
use crate::store::reflector::{Event, ReflectorSource, Watch, WatchBatch, WatchEnd};
use crate::store::{PageVisitor, StoreError};

/// Interval between progress requests on a watch. A third of the silence after which the watch is abandoned.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of a watch response. One response of a watch that is catching up may hold thousands of
/// events.
const DECODE_LIMIT: usize = 64 << 20;

/// A key range in etcd that can be listed and watched.
pub struct EtcdSource {
    from: String,
    end: String,
    /// Store used to list the range.
    store: EtcdStore,
    /// Connection for watches and for reads of the current revision.
    connection: EtcdConnection,
    /// Index of the endpoint that served the last watch.
    watched: AtomicUsize,
}

impl EtcdSource {
    /// Creates a source for the key range of a standby's mirror. Connects on first use.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL.
    pub fn new(members: impl Into<Members>, keys: &Keys) -> Result<EtcdSource, StoreError> {
        EtcdSource::with_range(members, keys.mirror_range())
    }

    /// Creates a source for the key range `from..end`. Connects on first use.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL.
    pub fn with_range(
        members: impl Into<Members>,
        (from, end): (String, String),
    ) -> Result<EtcdSource, StoreError> {
        let members = members.into();
        Ok(EtcdSource {
            from,
            end,
            store: EtcdStore::new(&members)?,
            connection: EtcdConnection::new(&members)?,
            watched: AtomicUsize::new(0),
        })
    }
}

impl EtcdSource {
    /// Sends a count-only read of one key, which is the cheapest linearizable request.
    async fn count(&self, client: Client) -> Result<GetResponse, Error> {
        kv(&client).get(self.from.as_str(), Some(GetOptions::new().with_count_only())).await
    }
}

#[async_trait]
impl ReflectorSource for EtcdSource {
    async fn list(&self, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        self.store.range(&self.from, self.end.as_bytes(), visit).await
    }

    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError> {
        let broken = |error| classify("watch", &error);
        let (index, client) = self.connection.dedicated_client("watch").await?;
        self.watched.store(index, Ordering::Relaxed);
        if self.connection.has_credentials() {
            // Refresh the auth token with a read. An expired token would end the watch, and old etcd releases
            // do not report the cause.
            let read = self.connection.call_with_auth(index, client.clone(), |client| self.count(client));
            read.await.map_err(broken)?;
        }
        // Start at revision 1 or later, because etcd treats 0 as "the next revision".
        let options = WatchOptions::new().with_range(self.end.as_bytes()).with_start_revision(after.max(1));
        let mut watcher = client.watch_client().max_decoding_message_size(DECODE_LIMIT);
        let opening = watcher.watch(self.from.as_bytes(), Some(options));
        let stream = match tokio::time::timeout(CALL_TIMEOUT, opening).await {
            Ok(opened) => opened.map_err(broken)?,
            Err(_) => {
                let why = format!("no response within {CALL_TIMEOUT:?}");
                return Err(StoreError::TimedOut { operation: "watch", why });
            }
        };
        let mut asking =
            tokio::time::interval_at(tokio::time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        asking.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Box::new(EtcdWatch { stream, asking, after }))
    }

    async fn revision(&self) -> Result<i64, StoreError> {
        let read =
            self.connection.call_with_retry("read the revision", CALL_TIMEOUT, |client| self.count(client));
        Ok(read.await?.header().map_or(0, etcd_client::ResponseHeader::revision))
    }

    fn rotate_endpoint(&self) {
        self.connection.rotate(self.watched.load(Ordering::Relaxed));
    }
}

struct EtcdWatch {
    stream: WatchStream,
    asking: Interval,
    /// Events up to and including this revision are skipped, because the cache already has them.
    after: i64,
}

#[async_trait]
impl Watch for EtcdWatch {
    async fn next(&mut self) -> Result<WatchBatch, WatchEnd> {
        loop {
            let message = tokio::select! {
                biased;
                message = self.stream.message() => message,
                _ = self.asking.tick() => {
                    // If this blocks because the connection is stalled, the caller's silence timeout still
                    // ends the watch.
                    self.stream.request_progress().await.map_err(|error| classify("watch", &error))?;
                    continue;
                }
            };
            return match message {
                Ok(Some(response)) => to_watch_batch(&response, self.after),
                Ok(None) => Err(watch_ended("etcd closed the stream")),
                Err(error) => Err(classify("watch", &error).into()),
            };
        }
    }
}

fn to_watch_batch(response: &WatchResponse, after: i64) -> Result<WatchBatch, WatchEnd> {
    if response.compact_revision() > 0 {
        return Err(WatchEnd::Compacted);
    }
    if response.canceled() {
        return Err(watch_ended(response.cancel_reason()));
    }
    let mut events = Vec::with_capacity(response.events().len());
    for event in response.events() {
        let Some(stored) = event.kv().filter(|stored| stored.mod_revision() > after) else { continue };
        let record = to_record(stored)?;
        events.push(match event.event_type() {
            EventType::Put => Event::Put(record),
            EventType::Delete => Event::Deleted { key: record.key, revision: record.mod_revision },
        });
    }
    let member_revision = response.header().map_or(0, etcd_client::ResponseHeader::revision);
    Ok(WatchBatch { member_revision, events })
}

fn watch_ended(why: &str) -> WatchEnd {
    WatchEnd::Broken(StoreError::Unavailable { operation: "watch", why: format!("the watch ended: {why}") })
}
