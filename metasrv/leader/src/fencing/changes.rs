//! Changes the kinds of storages, and stores them.
//!
//! A change is checked twice. In between, the storage is marked as changing, which stops the admissions and the permissions
//! that could make the second check wrong. A heartbeat reads that mark after its stream has become visible to the check.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_proto::admin::{CandidateRecord, FencingRecord, StorageRecord, StoredEvent};
use metasrv_store::schema::event;
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::schema::storage_kinds::INHERITED;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, Record};
use tokio::time::{sleep, timeout};

use super::absentees::Absentees;
use super::rosters::Roster;
use super::{Fencing, NotAdmitted};
use crate::channels::ControlError;
use crate::nodes::original_storage;

/// Interval between reviews while a change is pending, and between looks for a rollback.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that a heartbeat waits for a review.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// The new record of a storage, or `None` for its return to leases, and the event of that change.
type Update = (Option<StorageRecord>, Option<StoredEvent>);

impl Fencing {
    /// Admits a process that does not fence. Returns its storage to leases first, if that is needed and safe.
    ///
    /// # Errors
    /// The process must be refused.
    pub(crate) async fn admit_unfenced(&self, storage: &str, raises_epochs: bool) -> Result<(), NotAdmitted> {
        self.requests.lock().wanted.insert(original_storage(storage).to_owned());
        if !self.await_review().await {
            return Err(NotAdmitted::NotYet);
        }
        self.check_unfenced(storage, raises_epochs)
    }

    /// Lets the kind of a storage follow a process that has connected. Waits until the storage fences, if it can now.
    pub async fn note_connected(&self, node: &NodeKey) {
        let Some((fences, storage)) = self
            .nodes
            .get(node)
            .map(|it| (it.process.fences() == Some(true), original_storage(it.storage.id()).to_owned()))
        else {
            return;
        };
        let is_settled = {
            let state = self.state.read();
            state.kinds.get(&storage).is_some() == fences || state.pending.contains(&storage)
        };
        if !is_settled {
            self.await_review().await;
        }
    }

    /// Requests a review, and returns whether it has succeeded in time.
    async fn await_review(&self) -> bool {
        let (begun, mut reviewed) = (self.requests.lock().begun, self.reviewed.subscribe());
        self.requested.notify_one();
        timeout(REVIEW_TIMEOUT, reviewed.wait_for(|number| *number > begun)).await.is_ok()
    }

    /// Has the next review delete the records of storages whose last datanode was removed.
    pub(crate) fn note_removal(&self) {
        if self.has_any() {
            self.requested.notify_one();
        }
    }

    /// Reviews the storages on request, and periodically while a change is pending. Returns when the term ends.
    pub(crate) async fn run(&self) {
        let run = async {
            let mut has_failed = false;
            loop {
                let interval = self.nodes.walk_interval(REVIEW_INTERVAL);
                let is_requested = timeout(interval, self.requested.notified()).await.is_ok();
                let is_pending = {
                    let state = self.state.read();
                    !state.pending.is_empty()
                        || !state.absentees.is_empty()
                        || state.kinds.active_switch().is_some()
                };
                if !(is_requested || is_pending || has_failed || self.is_restored()) {
                    continue;
                }
                let (number, wanted) = {
                    let mut requests = self.requests.lock();
                    requests.begun += 1;
                    (requests.begun, std::mem::take(&mut requests.wanted))
                };
                match self.review(&wanted).await {
                    Ok(()) => (has_failed, _) = (false, self.reviewed.send_replace(number)),
                    Err(error) if !std::mem::replace(&mut has_failed, true) => {
                        tracing::warn!(term = %self.term.number(), %error, "failed to store the kind of a storage; retrying");
                    }
                    Err(_) => {}
                }
                let pause = self.nodes.excess_time(REVIEW_INTERVAL / 2);
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.term.leadership.ended() => {}
            () = run => {}
        }
    }

    fn is_restored(&self) -> bool {
        self.term.leadership.hold().is_for_rollback(self.term.now())
    }

    async fn review(&self, wanted: &BTreeSet<String>) -> Result<(), CommitError> {
        let _writing = self.writing.lock().await;
        let mut plan = self.plan(wanted);
        let (has_switch, may_have_older) = {
            let kinds = &self.state.read().kinds;
            (kinds.active_switch().is_some(), kinds.switch.as_ref().is_none_or(|it| !it.value.is_replaced))
        };
        if plan.is_empty() && !has_switch {
            return Ok(());
        }
        // The first write keeps release 0.1.4 from leading, so it waits for the upgrade unless a datanode waits for it.
        let is_urgent = wanted.iter().any(|id| plan.contains_key(id));
        let awaits_upgrade = may_have_older && !is_urgent && self.has_older_replica().await?;
        self.state.write().awaits_upgrade = awaits_upgrade;
        if awaits_upgrade {
            // No storage has begun to fence beside such a replica, so an absentee keeps to its lease.
            self.state.write().absentees = Absentees::default();
            return Ok(());
        }
        if has_switch {
            self.replace_switch().await?;
            plan = self.plan(wanted);
        }
        let changing: HashSet<String> = {
            let state = &mut *self.state.write();
            let flips = |(id, (new, _)): &(&String, &Update)| state.kinds.get(id).is_some() != new.is_some();
            state.changing = plan.iter().filter(flips).map(|(id, _)| id.clone()).collect();
            state.changing.clone()
        };
        if !changing.is_empty() {
            let mut confirmed = self.plan(wanted);
            confirmed.retain(|id, (new, _)| {
                plan.get(id).is_some_and(|(first, _)| first.is_some() == new.is_some())
            });
            plan = confirmed;
        }
        let stored = self.store(plan, false).await;
        self.state.write().changing.clear();
        stored
    }

    /// Returns the changes that are safe now, and notes the storages that wait for one.
    fn plan(&self, wanted: &BTreeSet<String>) -> BTreeMap<String, Update> {
        let (mut rosters, is_restored) = (self.nodes.run_walk(|| self.rosters()), self.is_restored());
        wanted.iter().for_each(|id| _ = rosters.entry(id.clone()).or_default());
        let now = self.term.now();
        self.state.write().absentees.update(self.term.leadership.hold(), now);
        let (mut plan, mut pending, state) = (BTreeMap::new(), HashSet::new(), self.state.read());
        for (id, Roster { members, datanodes, regions, .. }) in rosters {
            let stored = state.kinds.get(&id);
            let is_doubted =
                (is_restored && members.must_fence_after_restore()) || state.absentees.is_overdue(&id, now);
            let starts = |why: &str| {
                (stored.is_none() && regions > 0).then(|| event::fencing_on(&format!("storage {id}: {why}")))
            };
            let new = StorageRecord { term: self.term.number().0, ..stored.unwrap_or_default() };
            let has_other_kind = members.needs_leases || wanted.contains(&id);
            let update = match stored {
                _ if is_doubted && !new.has_lost_writer => {
                    let why = "its datanodes may have written past their leases before a restore";
                    Some((Some(StorageRecord { has_lost_writer: true, ..new }), starts(why)))
                }
                None if members.may_fence() => Some((Some(new), starts("all its datanodes fence"))),
                Some(_)
                    if (has_other_kind || datanodes == 0) && members.may_use_leases(new.has_lost_writer) =>
                {
                    let why = format!("storage {id}: no datanode can write past its lease");
                    Some((None, (regions > 0).then(|| event::fencing_off(&why))))
                }
                _ => None,
            };
            if if stored.is_some() { members.needs_leases } else { members.has_connected_fencer } {
                pending.insert(id.clone());
            }
            plan.extend(update.map(|update| (id, update)));
        }
        drop(state);
        self.state.write().pending = pending;
        plan
    }

    async fn has_older_replica(&self) -> Result<bool, CommitError> {
        if self.has_seen_older.get().is_some_and(|has_older| has_older()) {
            return Ok(true);
        }
        let keys = self.term.keys();
        let candidates = self.term.writer.reader().list(&format!("{}/", keys.election())).await;
        let candidates = candidates.map_err(CommitError::Refused)?.records;
        Ok(candidates.iter().filter(|it| it.key != keys.embedded_fence()).any(|it| {
            record::decode::<CandidateRecord>(it).is_ok_and(|candidate| !candidate.knows_storage_kinds)
        }))
    }

    /// Replaces the switch of release 0.1.4 with a record for each storage on which a process may write past its lease.
    async fn replace_switch(&self) -> Result<(), CommitError> {
        let switched = || -> HashSet<String> {
            let rosters = self.nodes.run_walk(|| self.rosters()).into_iter();
            let kinds = &self.state.read().kinds;
            rosters
                .filter(|(id, it)| it.members.may_outlast_lease && kinds.get(id).is_some())
                .map(|(id, _)| id)
                .collect()
        };
        let first = switched();
        self.state.write().inherited = Some(first.clone());
        let record = StorageRecord { term: self.term.number().0, ..INHERITED };
        let plan = first.into_iter().chain(switched()).map(|id| (id, (Some(record), None))).collect();
        let stored = self.store(plan, true).await;
        self.state.write().inherited = None;
        stored
    }

    /// Stores that the processes of these nodes are about to be forgotten, unless they cannot write past a lease.
    pub(crate) async fn record_lost_writers(&self, nodes: &[NodeKey]) -> Result<(), CommitError> {
        let plan = || -> BTreeMap<String, Update> {
            let update = |key| {
                let node =
                    self.nodes.get(key).filter(|it| it.process.fences() != Some(false) && !it.is_dead())?;
                let id = original_storage(node.storage.id());
                let stored = self.state.read().kinds.storages.get(id)?.value;
                let new = StorageRecord { has_lost_writer: true, ..stored };
                (new != stored).then(|| (id.to_owned(), (Some(new), None)))
            };
            nodes.iter().filter_map(update).collect()
        };
        if plan().is_empty() {
            return Ok(());
        }
        let _writing = self.writing.lock().await;
        self.store(plan(), false).await
    }

    /// Returns the processes for whose end an operator vouches by releasing a storage. The caller must record their exits
    /// first, or a later leader would doubt them again.
    ///
    /// # Errors
    /// A datanode that fences is connected.
    pub fn unproven_writers(&self, storage: &str) -> Result<Vec<(NodeKey, Incarnation)>, ControlError> {
        let is_doubted = {
            let state = self.state.read();
            state.kinds.get(storage).is_some() || state.absentees.contains(storage)
        };
        if !is_doubted {
            return Ok(Vec::new());
        }
        self.check_stopped(storage)?;
        let writers = self.nodes.datanodes().filter(|node| {
            original_storage(node.storage.id()) == storage
                && node.process.fences() == Some(true)
                && !node.is_dead()
        });
        Ok(writers.filter_map(|node| Some((*node.key(), node.process.current()?))).collect())
    }

    /// Returns a storage to leases, because an operator vouches that none of its processes still writes.
    ///
    /// # Errors
    /// The storage is unknown, a datanode that fences is connected, or the write has failed.
    pub async fn release(&self, storage: &str, reason: &str) -> Result<(), ControlError> {
        let _writing = self.writing.lock().await;
        if !self.rosters().contains_key(storage) {
            let why =
                format!("no datanode has storage {storage:?}. `metactl fencing show` lists the storages");
            return Err(ControlError::Refused(why));
        }
        if self.state.read().kinds.get(storage).is_none() {
            self.state.write().absentees.remove(storage);
            return Ok(());
        }
        // The mark would withdraw the permission of a connected datanode, so a mistaken command must end before it.
        self.check_stopped(storage)?;
        if self.state.read().kinds.active_switch().is_some() {
            self.replace_switch().await?;
        }
        self.state.write().changing.insert(storage.to_owned());
        let released = async {
            self.check_stopped(storage)?;
            let why = format!("storage {storage}: an operator vouches that its writers have ended. {reason}");
            let update = (None, Some(event::fencing_off(why.trim_end())));
            Ok(self.store([(storage.to_owned(), update)].into(), false).await?)
        };
        let released = released.await;
        self.state.write().changing.clear();
        released
    }

    fn check_stopped(&self, storage: &str) -> Result<(), ControlError> {
        let Some(node) = self.rosters().get(storage).and_then(|it| it.connected_writer) else {
            return Ok(());
        };
        Err(ControlError::Refused(format!(
            "{node:#} is connected, and may write past its lease. Stop all datanodes of storage {storage} that fence"
        )))
    }

    /// Writes the updates in batches. With `replaces_switch`, the switch of release 0.1.4 ends with the last batch.
    async fn store(&self, plan: BTreeMap<String, Update>, replaces_switch: bool) -> Result<(), CommitError> {
        let (plan, size) = (Vec::from_iter(plan), self.term.writer.batch_size().saturating_sub(1).max(1));
        let mut rest = &plan[..];
        while !rest.is_empty() || (replaces_switch && self.state.read().kinds.active_switch().is_some()) {
            let (batch, later) = rest.split_at(size.min(rest.len()));
            self.store_batch(batch, later.is_empty()).await?;
            rest = later;
        }
        Ok(())
    }

    async fn store_batch(&self, batch: &[(String, Update)], is_last: bool) -> Result<(), CommitError> {
        let (keys, mut writes) = (self.term.keys(), Vec::new());
        let switch = {
            let kinds = &self.state.read().kinds;
            for (id, (new, _)) in batch {
                let key = keys.storage(id);
                let change = match new {
                    Some(new) => Change::Put { key, value: record::encode(new) },
                    None => Change::Delete { key },
                };
                writes.push(Write {
                    change,
                    expected_mod_revision: kinds.storages.get(id).map_or(0, |it| it.revision),
                });
            }
            // Each write of the switch has the format that bars older leaders.
            let replaced =
                FencingRecord { is_replaced: true, term: self.term.number().0, ..Default::default() };
            let switch = match &kinds.switch {
                Some(stored) if stored.value.is_replaced => None,
                Some(stored) if !is_last => Some((stored.value.clone(), stored.revision)),
                stored => Some((replaced, stored.as_ref().map_or(0, |it| it.revision))),
            };
            switch.map(|(value, expected_mod_revision)| {
                let change = Change::Put { key: keys.fencing(), value: record::encode_fencing(&value) };
                writes.push(Write { change, expected_mod_revision });
                value
            })
        };
        let events: Vec<StoredEvent> = batch.iter().filter_map(|(_, (_, event))| event.clone()).collect();
        writes.extend(self.term.writer.timeline_entry(events));
        let revision = self.term.writer.commit(writes).await.inspect_err(|error| {
            if let CommitError::Conflict { found } = error {
                self.reconcile(batch, found, switch.is_some());
            }
        })?;
        let state = &mut *self.state.write();
        if let Some(value) = switch {
            state.kinds.switch = Some(Versioned { value, revision });
        }
        for (id, (new, _)) in batch {
            tracing::info!(term = %self.term.number(), storage = id, fences = new.is_some(), "stored the kind of a storage");
            state.pending.remove(id);
            state.absentees.remove(id);
            match *new {
                Some(value) => state.kinds.storages.insert(id.clone(), Versioned { value, revision }),
                None => state.kinds.storages.remove(id),
            };
        }
        Ok(())
    }

    /// Takes the revisions of records that another writer has changed, so that the next attempt overwrites them. A record that
    /// has appeared counts as that of a storage with a lost writer.
    fn reconcile(&self, batch: &[(String, Update)], found: &[Option<Record>], has_switch: bool) {
        let kinds = &mut self.state.write().kinds;
        let mut revisions = found.iter().map(|it| it.as_ref().map_or(0, |record| record.mod_revision));
        for ((id, _), revision) in batch.iter().zip(&mut revisions) {
            if revision != 0 || kinds.storages.contains_key(id) {
                let value = StorageRecord { has_lost_writer: true, ..StorageRecord::default() };
                kinds.storages.entry(id.clone()).or_insert(Versioned { value, revision }).revision = revision;
            }
        }
        if let Some(revision) =
            revisions.next().filter(|it| has_switch && (*it != 0 || kinds.switch.is_some()))
        {
            kinds.switch.get_or_insert(Versioned { value: FencingRecord::default(), revision }).revision =
                revision;
        }
    }
}
