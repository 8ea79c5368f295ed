//! Applies [`metasrv_core::quarantine`] to the node table.
//!
//! A quarantined region keeps a route to a live datanode, which gets no instruction to open it. The datanode's entry
//! has a failure for the region, so that all other parts treat it as a region that cannot be opened. That failure is
//! stored with the node's lease record, from which the next leader continues the quarantine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_duration, format_named};
use metasrv_core::follower::FollowerState;
use metasrv_core::guard::Rule;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeId, NodeKey, RegionId, Role};
use metasrv_core::quarantine::{
    CrashRecord, Crashes, Exposure, FailureRecord, Failures, Observation, PROOF_TIME, Phase,
};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::QuarantinedRegion;
use metasrv_store::schema::event;
use parking_lot::{Mutex, MutexGuard};

use crate::followers::Followers;
use crate::nodes::{MAX_SAVED_REGIONS, Node, NodeTable, describe_crashes};
use crate::term::TermHandles;

/// Number of a pool's working regions at which counting stops.
const MAX_COUNTED_SIBLINGS: usize = 1_000;

/// Interval between two counts of the working regions.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// A follower, or the target of a migration.
type CopyKey = (RegionId, NodeKey);

/// The crashes and failures of the watched regions.
#[derive(Default)]
pub(crate) struct Suspects {
    writers: Crashes<RegionId>,
    copies: Crashes<CopyKey>,
    failures: Failures,
    /// Number of working regions in each pool that has a suspect.
    working: BTreeMap<u64, usize>,
    /// When `working` is counted again.
    count_at: BootTime,
    /// The subjects of the raised conditions.
    reported: BTreeSet<RegionId>,
}

/// The state of a quarantined region, for operators.
pub struct Quarantined {
    /// The reason, as a phrase that follows "because".
    pub why: String,
    /// Whether the region kills processes. Otherwise it fails with an error.
    pub is_crash: bool,
    /// The time of the next automatic retry. `None` if it waits for another datanode.
    pub retry_at: Option<BootTime>,
}

impl Quarantined {
    /// Describes the reason and the next retry.
    pub fn describe(&self, now: BootTime) -> String {
        match self.retry_at.map(|at| at.since(now)) {
            None => format!(
                "{}. The next retry waits for a second datanode, so that it cannot kill the last one",
                self.why
            ),
            Some(left) if left.is_zero() => format!("{}. It is being retried", self.why),
            Some(left) => format!("{}. The next retry is in {}", self.why, format_duration(left)),
        }
    }
}

impl Suspects {
    /// Returns whether `node` must not be instructed to open the region now.
    pub(crate) fn delays_open(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        self.writers.is_waiting(&region)
            || (self.failures.is_backing_off(region, now) && node.regions.failure(region).is_some())
    }

    /// Returns the number of a datanode's regions that work, as far as its reports show, and that are not watched.
    fn working_regions(&self, node: &Node, now: BootTime) -> usize {
        let health = &node.health;
        if health.vitals().is_failing() || health.vitals().calls().is_some_and(|calls| !calls.succeed()) {
            return 0;
        }
        let works = |id: &&RegionId| {
            node.regions.granted_at(id).is_some()
                && !node.is_in_doubt(**id)
                && !self.writers.records().contains_key(id)
                && !self.writers.may_relapse(id, now)
        };
        node.regions.keys().take(MAX_COUNTED_SIBLINGS).filter(works).count()
    }

    fn copies_of(&self, region: RegionId) -> impl Iterator<Item = (&CopyKey, &CrashRecord)> {
        let first = NodeKey::datanode(Default::default(), NodeId(0));
        self.copies.records().range((region, first)..).take_while(move |((of, _), _)| *of == region)
    }
}

/// The regions that are watched or held back in this term.
pub struct Quarantine {
    /// Lock this after a node's entry, never before.
    state: Mutex<Suspects>,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    followers: Arc<Followers>,
}

impl Quarantine {
    pub(crate) fn new(term: &TermHandles, nodes: &Arc<NodeTable>, followers: &Arc<Followers>) -> Quarantine {
        Quarantine {
            state: Mutex::default(),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            followers: Arc::clone(followers),
        }
    }

    /// Locks the records of the watched regions.
    pub(crate) fn suspects(&self) -> MutexGuard<'_, Suspects> {
        self.state.lock()
    }

    /// Counts the working siblings of the suspects, if that is due. A death cannot do so, because it holds a node's entry.
    fn count_working_regions(&self, now: BootTime) {
        let mut state = self.state.lock();
        if now < state.count_at {
            return;
        }
        state.count_at = now + COUNT_INTERVAL;
        let mut working: BTreeMap<u64, usize> =
            state.writers.suspect_pools(now).map(|pool| (pool, 0)).collect();
        drop(state);
        if !working.is_empty() {
            for entry in self.nodes.iter().filter(|entry| entry.has_uncounted_death()) {
                let count = working.get_mut(&entry.as_victim(entry.key()).pool);
                if let Some(count) = count.filter(|count| **count < MAX_COUNTED_SIBLINGS) {
                    *count += self.state.lock().working_regions(&entry, now);
                }
            }
        }
        self.state.lock().working = working;
    }

    /// Continues the quarantines that were loaded with the lease records.
    pub(crate) fn inherit_quarantine(&self) {
        let (now, mut affected) = (self.term.now(), BTreeSet::new());
        for entry in self.nodes.iter() {
            for QuarantinedRegion { region_id, level, crashes, .. } in entry.regions.saved_quarantined() {
                self.state.lock().writers.inherit(
                    RegionId(region_id),
                    entry.as_victim(entry.key()),
                    (crashes, level),
                    now,
                );
                affected.insert(*entry.key());
            }
        }
        affected.iter().for_each(|node| self.nodes.mark_unserved(node));
    }

    /// Notes the regions whose calls were running when the process with this nonce exited. Call this before
    /// [`Registrar::confirm_exit`](crate::Registrar::confirm_exit).
    pub fn note_crash_suspects(&self, node: &NodeKey, nonce: u64, suspects: Vec<RegionId>) {
        let is_recorded = |entry: &Node| entry.process.current().is_some_and(|it| it.nonce == nonce);
        if let Some(mut entry) = self.nodes.get_mut(node).filter(|entry| is_recorded(entry)) {
            entry.health.record_suspects(suspects);
        }
    }

    /// Counts the deaths of the recorded processes of these nodes.
    pub fn record_deaths(&self, nodes: &[NodeKey], now: BootTime) {
        for mut node in nodes.iter().filter_map(|key| self.nodes.lock(key)) {
            self.record_death(node.open(), now);
        }
    }

    /// Records that the node's recorded process is lost or replaced. Has no effect the second time, or after an
    /// orderly shutdown.
    pub(crate) fn record_death(&self, (key, node): (&NodeKey, &mut Node), now: BootTime) {
        if !node.has_uncounted_death() {
            return;
        }
        node.health.count_death(node.process.current());
        let regions = &node.regions;
        let attempted =
            regions.keys().filter(|id| regions.failure(**id).is_none() && !regions.lacks_data_of(**id));
        let (alive_at, suspects) = node.health.last_signs();
        // A running call counts as an unfinished load.
        let is_loaded = |id: &RegionId| match suspects {
            Some(suspects) => suspects.binary_search(id).is_err(),
            None => node.regions.granted_at(id).is_some(),
        };
        let describe = |id: &RegionId| {
            let mut exposure = Exposure::new(*id, is_loaded(id), node.load.by_region().get(*id).bytes);
            exposure.is_sole_suspect = suspects.is_some_and(|suspects| suspects == [*id]);
            exposure
        };
        let led: Vec<_> = attempted.map(describe).collect();
        let mut victim = node.as_victim(key);
        let [.., bytes] = node.load.throughput().rates_and_size();
        // A process that names its suspects reports no size. Its other regions count as small.
        victim.bytes = bytes.unwrap_or(0).max(suspects.is_some().into());
        victim.alive_at = alive_at;
        let mut copied: BTreeSet<RegionId> =
            self.followers.placements().regions_on(key).into_iter().collect();
        copied.extend(node.regions.watched().keys());
        copied.retain(|id| !node.regions.contains_key(id));
        let expose = |id: &RegionId| {
            let is_followed =
                node.follower_reports().state(*id).is_some_and(|it| it != FollowerState::Loading);
            let is_opened =
                matches!(node.regions.watched().get(id), Some(Some(report)) if report.held.is_some());
            Exposure::new((*id, *key), is_followed || is_opened, 0)
        };
        let mut state = self.state.lock();
        // An unfinished load of a region that an earlier process died with explains the crash.
        if led.iter().any(|it| !it.is_loaded && state.writers.records().contains_key(&it.key)) {
            copied.clear();
        }
        victim.working_regions = state.working.get(&victim.pool).copied().unwrap_or(0);
        state.count_at = now;
        let writer = state.writers.record_death(victim, led, now);
        // A copy that waits for its writer was not being loaded.
        copied.retain(|id| {
            node.follower_reports().state(*id).is_some() || !state.writers.records().contains_key(id)
        });
        let copy = state.copies.record_death(
            // The reported size does not include copies.
            node.as_victim(key),
            copied.iter().filter(|_| Rule::CopiesQuarantine.is_enabled()).map(expose),
            now,
        );
        // A region that outgrows the memory kills its writer and its followers together.
        let is_recent = |record: &CrashRecord| now.since(record.died_at) < PROOF_TIME;
        let copies =
            state.copies.records().iter().filter(|(_, record)| is_recent(record)).map(|((id, _), _)| *id);
        let shared: Vec<RegionId> =
            copies.filter(|id| copied.contains(id) || node.regions.contains_key(id)).collect();
        shared.iter().for_each(|id| state.writers.record_shared_death(id, now));
        let writer =
            writer.and_then(|id| Some((id, describe_crashes(state.writers.records().get(&id)?.strikes))));
        drop(state);
        let copy =
            copy.map(|(id, _)| (id, format!("datanode {} keeps dying while it loads a copy of it", key.id)));
        writer.into_iter().chain(copy).for_each(|(id, why)| self.announce_quarantine(key, id, &why));
    }

    /// Takes back [`Quarantine::record_deaths`] for the nodes whose processes have turned out to be alive.
    pub fn revoke_deaths(&self, nodes: &[NodeKey]) {
        let take = |key: &NodeKey| Some((*key, self.nodes.get_mut(key)?.health.revoke_death()?));
        let alive: BTreeSet<_> = nodes.iter().filter_map(take).collect();
        if !alive.is_empty() {
            let mut state = self.state.lock();
            state.writers.revoke_deaths(&alive);
            state.copies.revoke_deaths(&alive);
        }
    }

    fn announce_quarantine(&self, node: &NodeKey, region: RegionId, why: &str) {
        tracing::warn!(term = %self.term.number(), %node, %region, "region {region} is quarantined, because {why}");
        self.term.writer.queue_event(event::region_quarantined(node, region, why));
    }

    /// Decides whether a region's latest failure is its own or the node's.
    pub(crate) fn assign_blame(&self, (key, node): (&NodeKey, &mut Node), region: RegionId, now: BootTime) {
        let mut state = self.state.lock();
        let is_final =
            node.regions.unserved_reason(region).is_some() || state.failures.quarantined(region).is_some();
        // While the storage is down, every region fails everywhere.
        let vitals = node.health.vitals();
        let counts =
            is_final && !vitals.has_failed_check() && vitals.calls().is_none_or(|calls| !calls.run.failed);
        let is_new = counts && state.failures.record(region, key.id, now);
        let record = state.failures.get(region).filter(|it| it.nodes.iter().any(|other| *other != key.id));
        let Some(record) = record else { return };
        let Some(failure) = node.regions.blame_region(region) else { return };
        if is_new {
            self.announce_quarantine(key, region, &describe_failures(record, &failure.why));
        }
    }

    /// Notes the targets of a failover, where the watched regions will be found.
    pub fn expect_regions(&self, moves: impl Iterator<Item = (RegionId, NodeKey)>) {
        let mut state = self.state.lock();
        moves.for_each(|(region, to)| state.writers.record_target(&region, to));
    }

    /// Stops watching a region that has migrated.
    pub fn record_migration(&self, region: RegionId) {
        self.state.lock().writers.record_migration(&region);
    }

    /// Observes all watched regions. Returns their number, and the regions that their datanodes may open now.
    pub fn advance_quarantine(&self, now: BootTime) -> (usize, Vec<(RegionId, NodeKey)>) {
        self.count_working_regions(now);
        // Observing locks node entries, which must be locked before the quarantine. So it works on a copy.
        let (writers, copies) = {
            let state = self.state.lock();
            (state.writers.records().clone(), state.copies.records().clone())
        };
        if writers.is_empty() && copies.is_empty() {
            return (0, Vec::new());
        }
        let writers: Vec<_> =
            writers.iter().map(|(id, record)| (*id, self.observe_writer(*id, record, now))).collect();
        let copies: Vec<_> =
            copies.iter().map(|(key, record)| (*key, self.observe_copy(*key, record, now))).collect();
        let (admitted, waiting) = {
            let mut state = self.state.lock();
            state.copies.advance(&copies, now);
            let admitted = state.writers.advance(&writers, now);
            let waiting = state.writers.records().iter().filter(|(_, record)| record.is_waiting());
            (admitted, waiting.map(|(id, record)| (*id, *record)).collect::<Vec<_>>())
        };
        for (region, node) in &admitted {
            if let Some(mut entry) = self.nodes.get_mut(node) {
                entry.regions.record_retry(*region, *node);
            }
        }
        waiting.iter().for_each(|(region, record)| self.mark_waiting(*region, record, now));
        (writers.len() + copies.len(), admitted)
    }

    fn mark_waiting(&self, region: RegionId, record: &CrashRecord, now: BootTime) {
        let Some(mut entry) = self.nodes.get_mut(&record.node) else { return };
        if entry.record_crashes(region, (record.strikes, record.level), now) {
            self.nodes.mark_unserved(&record.node);
        }
    }

    fn observe_writer(&self, region: RegionId, record: &CrashRecord, now: BootTime) -> Option<Observation> {
        let on = |key: NodeKey| self.nodes.get(&key).filter(|entry| entry.regions.contains_key(&region));
        // A search reads every datanode, so only a region with a strike gets one.
        let search = || (record.strikes > 0).then(|| self.nodes.route_of(region)).flatten();
        let entry = on(record.node).or_else(|| on(record.target?)).or_else(|| on(search()?.0))?;
        // A process that reports an error has survived the attempt.
        if !record.is_waiting()
            && entry.regions.failure(region).is_some()
            && self.nodes.contact(&entry, now) == Contact::Heard
        {
            return None;
        }
        let (key, loaded_at) = (*entry.key(), entry.regions.granted_at(&region));
        let is_up = self.nodes.contact(&entry, now) == Contact::Heard;
        drop(entry);
        Some(Observation::new(key, loaded_at, is_up, self.has_backup(&key, record, now)))
    }

    fn observe_copy(
        &self,
        (region, key): CopyKey,
        record: &CrashRecord,
        now: BootTime,
    ) -> Option<Observation> {
        let entry = self.nodes.get(&key).filter(|entry| !entry.regions.contains_key(&region))?;
        let state = entry.follower_reports().state(region);
        // The record of a migration's target must outlast the pause until the next attempt.
        if state == Some(FollowerState::Failed)
            || (record.strikes == 0 && !self.followers.placements().lists(region, &key))
        {
            return None;
        }
        let is_up = self.nodes.contact(&entry, now) == Contact::Heard;
        let silence = entry.liveness.heartbeats().map(|it| it.silence(&self.nodes.silence_clock(), now));
        let is_loaded = is_up && state == Some(FollowerState::Warm);
        Some(Observation::new(key, silence.filter(|_| is_loaded).map(|it| now.before(it)), is_up, true))
    }

    /// Returns whether a due retry may kill the process of `host`: it serves no other region, the pool has another live
    /// datanode, or dead processes are known to be restarted.
    fn has_backup(&self, host: &NodeKey, record: &CrashRecord, now: BootTime) -> bool {
        if !matches!(record.phase, Phase::Held { until } if now >= until) {
            return false;
        }
        let Some(node) = self.nodes.get(host).filter(|it| self.nodes.contact(it, now) == Contact::Heard)
        else {
            return false;
        };
        let (pool, history) = (node.pool(host), &node.history);
        // A replacement can join up to a lease before the leader notices the death.
        let was_restarted = history.joined_at()
            >= Some(record.died_at.before(self.term.leadership.lease_lengths().longest()))
            || (*host == record.victim && history.uptime().started_at() >= Some(record.died_at));
        if was_restarted || self.nodes.leased_count(&node, now) == 0 {
            return true;
        }
        drop(node);
        let peers = || {
            self.nodes
                .iter()
                .filter(|it| it.key().role == Role::Datanode && it.key() != host && it.pool(it.key()) == pool)
        };
        // A new leader has seen no restart. It infers one if no datanode is missing.
        peers().any(|peer| self.nodes.contact(&peer, now) == Contact::Heard)
            || (record.is_inherited && peers().next().is_none())
    }

    /// Returns whether a datanode may be instructed to follow a region.
    pub fn may_follow(&self, node: &NodeKey, region: RegionId) -> bool {
        let is_loaded = self.nodes.get(node).is_some_and(|it| it.follower_reports().state(region).is_some());
        let state = self.state.lock();
        let is_unproven =
            state.writers.records().contains_key(&region) && Rule::CopiesWaitForWriter.is_enabled();
        is_loaded || !(is_unproven || state.copies.is_waiting(&(region, *node)))
    }

    /// Returns whether a datanode has died too often while it loaded a copy of this region.
    pub fn is_copy_quarantined(&self, node: &NodeKey, region: RegionId) -> bool {
        self.state.lock().copies.is_waiting(&(region, *node))
    }

    /// Returns the regions that automatic moves leave alone: those with a quarantined copy, and those that are open
    /// with a strike, which a move would clear.
    pub fn suspect_regions(&self) -> Vec<RegionId> {
        let state = self.state.lock();
        let copied = state.copies.records().iter().filter(|(_, it)| it.is_waiting()).map(|((id, _), _)| *id);
        let unproven = state.writers.records().iter().filter(|(_, it)| it.strikes > 0 && !it.is_waiting());
        copied.chain(unproven.map(|(id, _)| *id)).collect()
    }

    /// Returns the number of processes that a region may have killed, and whether it has just been cleared of some.
    pub fn strikes(&self, region: RegionId) -> (u32, bool) {
        let writers = &self.state.lock().writers;
        (
            writers.records().get(&region).map_or(0, |it| it.strikes),
            writers.may_relapse(&region, self.term.now()),
        )
    }

    /// Returns whether the quarantine lets a region leave its live datanode now.
    pub fn may_fail_over(&self, region: RegionId, now: BootTime) -> bool {
        let state = self.state.lock();
        !state.writers.is_waiting(&region) && !state.failures.is_backing_off(region, now)
    }

    /// Returns the failures of a region that has failed on several datanodes.
    pub fn quarantined_failures(&self, region: RegionId) -> Option<FailureRecord> {
        self.state.lock().failures.quarantined(region).cloned()
    }

    /// Describes the quarantine of a region of this datanode, if there is one.
    pub fn quarantined(&self, node: &Node, region: RegionId, now: BootTime) -> Option<Quarantined> {
        let state = self.state.lock();
        if let Some(record) =
            state.writers.records().get(&region).filter(|it| it.is_waiting() || it.level > 0)
        {
            let retry_at = match record.phase {
                Phase::Held { until } => (now < until).then_some(until),
                _ => Some(now),
            };
            let is_open = node.regions.granted_at(&region) > Some(record.died_at);
            return (!is_open).then(|| Quarantined {
                why: describe_crashes(record.strikes),
                is_crash: true,
                retry_at,
            });
        }
        let (record, failure) = (state.failures.quarantined(region)?, node.regions.failure(region)?);
        Some(Quarantined {
            why: describe_failures(record, &failure.why),
            is_crash: false,
            retry_at: Some(record.retry_at),
        })
    }

    /// Ends the back-off of a region and its copies. Returns whether any of them was quarantined.
    pub fn retry_region(&self, node: &NodeKey, region: RegionId) -> bool {
        let Some(mut entry) = self.nodes.get_mut(node) else { return false };
        entry.regions.resend_openings();
        let mut state = self.state.lock();
        let copies: Vec<CopyKey> = state.copies_of(region).map(|(key, _)| *key).collect();
        let has_copy = copies.iter().fold(false, |any, key| state.copies.retry(key) | any);
        has_copy
            | state.writers.retry(&region)
            | (state.failures.retry(region) && entry.regions.failure(region).is_some())
    }

    /// Forgets old failures, and reports the quarantined copies. Call [`Quarantine::report_quarantined`] afterwards.
    pub(crate) fn review_quarantine(&self, now: BootTime) {
        let mut state = self.state.lock();
        state.failures.expire(now);
        let is_held = |id: RegionId| {
            state.writers.is_waiting(&id)
                || state.failures.quarantined(id).is_some_and(|it| now < it.retry_at + PROOF_TIME)
        };
        let copies: Vec<CopyKey> = state
            .copies
            .records()
            .iter()
            .filter(|(_, it)| it.level > 0 && it.is_waiting())
            .map(|(key, _)| *key)
            .collect();
        let over: Vec<RegionId> = state
            .reported
            .iter()
            .copied()
            .filter(|id| !is_held(*id) && copies.iter().all(|(of, _)| of != id))
            .collect();
        for region in over {
            state.reported.remove(&region);
            self.term.found().clear(Kind::RegionQuarantined, &format!("region {region}"));
        }
        for (region, node) in copies {
            state.reported.insert(region);
            let what = format!("datanode {} keeps dying while it loads a copy of the region", node.id);
            self.term.found().raise(Kind::RegionQuarantined, &format!("region {region}"), &what, now);
        }
    }

    /// Raises a condition for each quarantined region of a datanode.
    pub(crate) fn report_quarantined(&self, node: &Node, now: BootTime) {
        let failed = node.regions.failures().keys().copied();
        for region in failed.filter(|id| node.regions.is_quarantined(*id)).take(MAX_SAVED_REGIONS) {
            let Some(quarantined) = self.quarantined(node, region, now) else { continue };
            self.state.lock().reported.insert(region);
            self.term.found().raise(
                Kind::RegionQuarantined,
                &format!("region {region}"),
                &quarantined.describe(now),
                now,
            );
        }
    }
}

fn describe_failures(record: &FailureRecord, error: &str) -> String {
    format!(
        "it fails on {}: \"{error}\"",
        format_named("datanode", Vec::from_iter(record.nodes.iter().copied()))
    )
}
