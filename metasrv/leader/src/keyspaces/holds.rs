//! Holds a keyspace while a holder of a dropped one with its name may have a lease. [`metasrv_core::dropped`] has the rule.
//!
//! A holder whose lease has expired without a confirmation is *lapsed*. A lapsed holder can still send writes, if it is paused
//! or relies on fencing. Before the new keyspace opens, the leader therefore fences the holder's regions again, and raises the
//! new epochs above the holder's, for storages that compare epochs by key.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_core::dropped::Drops;
use metasrv_core::id::{Epoch, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{KeyspaceRecord, KeyspaceState};
use metasrv_store::schema::event::{self, DataOutcome, RouteChange};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::holders::DroppedHolder;
use super::{CLEANUP_RETRY_INTERVAL, KeyspaceRecords, Keyspaces};
use crate::mailbox::HeartbeatMailbox;
use crate::openings::Opener;
use crate::routes::{LastWriter, RelocateError};

/// Maximum number of lapsed holders that the leader remembers: all datanodes of a large fleet.
const MAX_LAPSED_HOLDERS: usize = 10_000;

/// Interval at which the leader checks whether the leases of earlier terms have expired.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of regions in one instruction to open them.
const MAX_OPENED: usize = 1_000;

/// The holders of the keyspaces that this term has dropped, oldest first.
#[derive(Default)]
pub(super) struct DroppedHolders {
    all: Mutex<Vec<Arc<DroppedHolder>>>,
    added: Notify,
    changed: Notify,
}

impl DroppedHolders {
    pub fn add(&self, name: &str, keyspace_id: u64, writers: Vec<LastWriter>) {
        let holder = |writer| Arc::new(DroppedHolder::new(name, keyspace_id, writer));
        self.all.lock().extend(writers.into_iter().map(holder));
        self.added.notify_one();
    }

    /// Makes the leader check which holds can end.
    pub fn review(&self) {
        self.changed.notify_one();
    }

    /// Returns the holders without a confirmed stop that a keyspace waits for. A recovery can bring a dropped keyspace back
    /// under another name, so the id counts too.
    fn before(&self, name: &str, id: u64) -> Vec<Arc<DroppedHolder>> {
        let counts =
            |it: &&Arc<DroppedHolder>| (it.name == name || it.keyspace_id == id) && !it.lease().has_stopped;
        self.all.lock().iter().filter(counts).cloned().collect()
    }
}

/// The reason why a keyspace is held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DropWait {
    /// The datanodes that have not confirmed their stop. Empty if the drop was that of an earlier leader.
    pub nodes: Vec<NodeKey>,
    /// The time until the last of their leases has expired. `None` if that is not known yet.
    pub left: Option<Duration>,
}

impl Keyspaces {
    /// Returns the holders that the keyspace with this name and id waits for.
    pub fn drop_wait(&self, name: &str, id: u64, now: BootTime) -> DropWait {
        let holders = self.dropped.before(name, id);
        let end = self.drops().end_of_all(holders.iter().map(|it| it.lease()));
        let mut nodes: Vec<NodeKey> = holders.iter().map(|it| it.writer.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        DropWait { nodes, left: (end != BootTime::MAX).then(|| end.since(now)) }
    }

    /// Asks the holders of dropped keyspaces to stop, and ends the holds that wait for them, until the term ends.
    pub(crate) async fn watch_drops(&self, opener: &Opener, mailbox: &HeartbeatMailbox) {
        tokio::select! {
            biased;
            () = self.term.leadership.ended() => {}
            () = self.ask_holders(mailbox) => {}
            () = self.review_holds(opener, mailbox) => {}
        }
    }

    pub(super) fn drops(&self) -> Drops {
        let leadership = &self.term.leadership;
        Drops {
            were_complete: leadership.predecessor().is_some_and(|it| it.drops_are_complete),
            old_leases_expired_at: leadership.old_leases_expired_at(),
        }
    }

    /// Returns whether a new keyspace must be held.
    pub(super) fn must_hold(&self, name: &str, id: u64) -> bool {
        !self.dropped.before(name, id).is_empty() || self.drops().may_be_leased([], self.term.now())
    }

    async fn ask_holders(&self, mailbox: &HeartbeatMailbox) {
        let mut asking = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                () = self.dropped.added.notified() => {
                    let new: Vec<_> = self.dropped.all.lock().iter().filter(|it| it.begin_asking()).cloned().collect();
                    asking.extend(new.into_iter().map(|it| async move { self.await_stop(mailbox, &it).await }));
                }
                Some(()) = asking.next() => self.dropped.review(),
            }
        }
    }

    async fn review_holds(&self, opener: &Opener, mailbox: &HeartbeatMailbox) {
        loop {
            match self.end_due_holds(opener, mailbox).await {
                Ok(true) => self.dropped.changed.notified().await,
                Ok(false) => _ = tokio::time::timeout(POLL_INTERVAL, self.dropped.changed.notified()).await,
                Err(error) => {
                    tracing::warn!(term = %self.term.number(), %error, "failed to record the end of a keyspace's drop; retrying");
                    tokio::time::sleep(CLEANUP_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Releases the keyspaces that need not wait any longer. Returns whether all drops are complete.
    async fn end_due_holds(
        &self,
        opener: &Opener,
        mailbox: &HeartbeatMailbox,
    ) -> Result<bool, RelocateError> {
        // The lock keeps out a drop that has deleted routes, but has not added their holders yet.
        let mut known = self.records.lock().await;
        let (drops, now) = (self.drops(), self.term.now());
        let held =
            known.iter().filter(|(_, it)| it.value.is_held && it.value.state() == KeyspaceState::Ready);
        let held: Vec<(String, KeyspaceRecord)> =
            held.map(|(name, it)| (name.clone(), it.value.clone())).collect();
        for (name, record) in held {
            let (id, holders) = (record.id, self.dropped.before(&name, record.id));
            if self.drops().may_be_leased(holders.iter().map(|it| it.lease()), now) {
                continue;
            }
            self.end_hold(&mut known, &name, record, &holders).await?;
            for (node, regions) in self.nodes.release_keyspace(id) {
                regions
                    .chunks(MAX_OPENED)
                    .for_each(|some| opener.send_open_instruction(mailbox, &node, some));
            }
        }
        let is_complete = {
            let mut all = self.dropped.all.lock();
            all.retain(|it| !it.lease().has_stopped);
            let excess = all.len().saturating_sub(MAX_LAPSED_HOLDERS);
            all.extract_if(..excess, |it| now >= drops.end_of(it.lease())).for_each(drop);
            !drops.may_be_leased(all.iter().map(|it| it.lease()), now)
        };
        if is_complete {
            self.term.writer.record_complete_drops().await?;
        }
        Ok(is_complete)
    }

    /// Shuts the `lapsed` holders out of the storage, and stores that the keyspace is no longer held.
    async fn end_hold(
        &self,
        known: &mut KeyspaceRecords,
        name: &str,
        record: KeyspaceRecord,
        lapsed: &[Arc<DroppedHolder>],
    ) -> Result<(), RelocateError> {
        let id = record.id;
        let regions =
            || lapsed.iter().flat_map(|it| it.writer.regions.iter().map(move |region| (it, region)));
        if let Some(highest) = regions().map(|(_, (_, epoch))| *epoch).max() {
            self.raise_epochs_above(id, highest).await?;
        }
        // A recovery uses the dropped regions again, and fences them by itself.
        let to_fence = regions().filter(|(it, _)| it.writer.is_fenced && it.keyspace_id != id);
        let to_fence: Vec<_> =
            to_fence.map(|(it, (region, epoch))| (it.writer.node, *region, *epoch)).collect();
        self.routes.fence_dropped(to_fence).await;
        self.write_keyspace(known, name, &KeyspaceRecord { is_held: false, ..record }, None).await?;
        self.dropped.all.lock().retain(|it| it.name != name && it.keyspace_id != id);
        tracing::info!(
            term = %self.term.number(), keyspace = name, lapsed = lapsed.len(),
            "no holder of a dropped keyspace has a lease; opening the keyspace"
        );
        Ok(())
    }

    async fn raise_epochs_above(&self, keyspace: u64, highest: Epoch) -> Result<(), RelocateError> {
        let why = "a holder of the dropped keyspace has not confirmed its stop";
        let low = self.keyspace_regions(keyspace).into_iter().filter(|(.., epoch)| *epoch <= highest);
        let (epoch, data) = (highest.next(), DataOutcome::Kept);
        let changes: Vec<RouteChange> = low
            .map(|(to, region, from_epoch)| RouteChange {
                region,
                from: to,
                from_epoch,
                to,
                epoch,
                data,
                pins: false,
            })
            .collect();
        for batch in changes.chunks(self.term.writer.batch_size()) {
            let events =
                batch.iter().map(|it| event::region_epoch_raised(&it.to, it.region, epoch, why)).collect();
            self.routes.change_routes(batch, Vec::new(), events).await?;
        }
        Ok(())
    }
}
