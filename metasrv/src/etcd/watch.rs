//! The watch under a mirror and under the board of routes, on connections of its own: a member that is silent here costs the store nothing.
//!
//! etcd says nothing on a watch on which nothing changes, so an answer is asked for. What it answers is the revision of
//! the member that was asked; whether the watch has delivered everything up to there is another question, to which
//! 3.4.23 gives a wrong answer at times (etcd issue 15220).
//!
//! From 3.5.22 on etcd answers only once the revision exists at which the watch begins. So ours begin at the revision that is held
//! already, and leave out what happened at it: also where nothing is ever written, a member that lives says so.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{
    Client, Error, EventType, GetOptions, GetResponse, WatchOptions, WatchResponse, WatchStream,
};
use tokio::time::{Interval, MissedTickBehavior};

use super::connection::Members;
use super::connection::{CALL_TIMEOUT, EtcdConnection, kv};
use super::error::classify;
use super::store::{EtcdStore, to_record};
use crate::schema::keys::Keys;
use crate::store::reflector::{Event, Heard, Source, Watch, WatchEnd};
use crate::store::{Page, StoreError};

/// Time between two questions for a sign of life: a third of the silence that ends a watch.
const ASKING: Duration = Duration::from_secs(1);

/// One message of a watch that catches up may hold thousands of changes.
const DECODE_LIMIT: usize = 64 << 20;

/// A range of the keys of one etcd cluster.
pub struct EtcdSource {
    from: String,
    end: String,
    /// Lists.
    store: EtcdStore,
    /// Watches, and reads of the revision.
    connection: EtcdConnection,
    /// The endpoint of the last watch.
    watched: AtomicUsize,
}

impl EtcdSource {
    /// The mirrored range on these members; connects when it is used.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] where an endpoint is no URL.
    pub fn new(members: impl Into<Members>, keys: &Keys) -> Result<EtcdSource, StoreError> {
        EtcdSource::over(members, keys.mirrored())
    }

    /// The keys from the first one up to, and without, the second.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] where an endpoint is no URL.
    pub fn over(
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
    /// The cheapest read that there is.
    async fn count(&self, client: Client) -> Result<GetResponse, Error> {
        kv(&client).get(self.from.as_str(), Some(GetOptions::new().with_count_only())).await
    }
}

#[async_trait]
impl Source for EtcdSource {
    async fn list(&self) -> Result<Page, StoreError> {
        self.store.range(&self.from, self.end.as_bytes()).await
    }

    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError> {
        let broken = |error| classify("watch", &error);
        let (index, client) = self.connection.dedicated("watch").await?;
        self.watched.store(index, Ordering::Relaxed);
        // To begin at revision 0 means to begin at the next one.
        if self.connection.logs_in() {
            // A token that has expired would end the watch, and old releases do not say that it was that.
            let read = self.connection.ask(client.clone(), |client| self.count(client));
            read.await.map_err(broken)?;
        }
        let options = WatchOptions::new().with_range(self.end.as_bytes()).with_start_revision(after.max(1));
        let mut watcher = client.watch_client().max_decoding_message_size(DECODE_LIMIT);
        let opening = watcher.watch(self.from.as_bytes(), Some(options));
        let stream = match tokio::time::timeout(CALL_TIMEOUT, opening).await {
            Ok(opened) => opened.map_err(broken)?,
            Err(_) => {
                let why = format!("no answer within {CALL_TIMEOUT:?}");
                return Err(StoreError::Unavailable { operation: "watch", why });
            }
        };
        let mut asking = tokio::time::interval_at(tokio::time::Instant::now() + ASKING, ASKING);
        asking.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Box::new(EtcdWatch { stream, asking, after }))
    }

    async fn revision(&self) -> Result<i64, StoreError> {
        let read = self.connection.repeatable("read the revision", CALL_TIMEOUT, |client| self.count(client));
        Ok(read.await?.header().map_or(0, etcd_client::ResponseHeader::revision))
    }

    fn move_on(&self) {
        self.connection.rotate(self.watched.load(Ordering::Relaxed));
    }
}

struct EtcdWatch {
    stream: WatchStream,
    asking: Interval,
    /// What happened up to this revision is known.
    after: i64,
}

#[async_trait]
impl Watch for EtcdWatch {
    async fn next(&mut self) -> Result<Heard, WatchEnd> {
        loop {
            let message = tokio::select! {
                biased;
                message = self.stream.message() => message,
                _ = self.asking.tick() => {
                    // Where the connection takes no more questions, silence ends the watch all the same.
                    self.stream.request_progress().await.map_err(|error| classify("watch", &error))?;
                    continue;
                }
            };
            return match message {
                Ok(Some(response)) => heard(&response, self.after),
                Ok(None) => Err(ended("etcd closed it")),
                Err(error) => Err(classify("watch", &error).into()),
            };
        }
    }
}

fn heard(response: &WatchResponse, after: i64) -> Result<Heard, WatchEnd> {
    if response.compact_revision() > 0 {
        return Err(WatchEnd::Compacted);
    }
    if response.canceled() {
        return Err(ended(response.cancel_reason()));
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
    Ok(Heard { member_revision, events })
}

fn ended(why: &str) -> WatchEnd {
    WatchEnd::Broken(StoreError::Unavailable { operation: "watch", why: format!("the watch ended: {why}") })
}
