//! Quarantine: keeps a region from carrying its fault to one datanode after another.
//!
//! [`Crashes`] finds the regions that kill the processes that open them, and [`Failures`] those that fail with an
//! error on several datanodes. Both affect only availability: they delay an open or a failover.
//!
//! When a process dies, each region that it was loading, or had loaded within [`PROOF_TIME`], gets a *strike*. A
//! region that survives that time on any process loses all its strikes. A region of a process with little data needs
//! only [`SMALL_PROOF_TIME`]. A completed migration clears the strikes too. A process that was only
//! declared lost takes its strikes back when it returns.
//!
//! | strikes | consequence |
//! | --- | --- |
//! | 1 | None. An intact region is thus not delayed by a second failure of a datanode |
//! | 2 or more, and the likeliest cause of the crash | The region is held for [`CRASH_BACKOFF`] |
//! | 2 or more, but loaded while another was not | None |
//! | 2 or more, otherwise | The region is opened in a batch of its own, after the datanode's other regions |
//!
//! A region that a process has named as the only suspect for its death gets its strikes back if the next process does the
//! same within [`RELAPSE_TIME`].
//!
//! A region is judged against its *siblings*, the other regions of its [pool](crate::pool):
//!
//! - Its back-off grows only if over two siblings work for each one that is held too. Otherwise the cause is likely
//!   a common one, such as a database that is down.
//! - If a sibling is held for another crash, the two may share a cause. The recovery of one then *excuses* the other,
//!   which is opened at once.
//! - If processes also die without any suspect, the region's strikes may be chance. That excuses it too, and its back-off
//!   returns to the first step.
//!
//! A region is excused at most [`MAX_EXCUSES`] times.

mod failures;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use failures::{FailureRecord, Failures};

use crate::guard::Rule;
use crate::id::{Incarnation, NodeKey};
use crate::time::BootTime;

/// Time for which a process must survive a region that it has loaded. The kernel or a watchdog may end a process
/// a moment after the load.
pub const PROOF_TIME: Duration = Duration::from_secs(3);

/// The proof time of a region that is too small to exhaust the memory. Such a region can kill a process only through
/// a defect, which shows when it opens or with its first requests.
pub const SMALL_PROOF_TIME: Duration = Duration::from_millis(500);

/// Time after [`PROOF_TIME`] for which the strikes of a sole suspect are kept. It exceeds a sidecar's default call timeout.
const RELAPSE_TIME: Duration = Duration::from_secs(60);

/// Total size of a process's regions up to which they count as small.
const SMALL_BYTES: u64 = 4 << 20;

/// The delays before the retries of a held region. The last one repeats.
pub const CRASH_BACKOFF: [Duration; 4] =
    [Duration::from_secs(15), Duration::from_secs(120), Duration::from_secs(480), Duration::from_secs(1_800)];

/// Number of times that one region is excused. Each can cost one more process.
pub const MAX_EXCUSES: u32 = 4;

/// Number of strikes from which a region is not opened like any other.
const SUSPECT_STRIKES: u32 = 2;

/// Time after which an unfinished load no longer delays the next batch.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after a crash from which its remaining suspects share one batch, so that intact regions return soon.
const SEARCH_TIME: Duration = Duration::from_secs(12);

/// Time after which a region that no process loads is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Number of waiting regions up to which a batch has one region. A larger number is halved with each batch.
const SINGLE_BATCHES: usize = 4;

/// Maximum number of watched regions. As many again are kept for regions with a strike.
const MAX_RECORDS: usize = 10_000;

/// A process that has died.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Victim {
    /// The datanode of the process.
    pub node: NodeKey,
    /// The process, if it is known.
    pub process: Option<Incarnation>,
    /// The last reported size of all its regions, which may lack those that it has just loaded. 0 if unknown.
    pub bytes: u64,
    /// The latest time at which the process is known to have run.
    pub alive_at: BootTime,
    /// A number that identifies the datanode's pool.
    pub pool: u64,
    /// Number of the pool's regions that worked until the death, and that no earlier death has made suspect.
    pub working_regions: usize,
}

impl Victim {
    /// Creates the description of a process about which nothing more is known.
    pub fn new(node: NodeKey) -> Victim {
        Victim {
            node,
            process: None,
            bytes: 0,
            alive_at: BootTime::ZERO,
            pool: 0,
            working_regions: usize::MAX,
        }
    }
}

/// A region that a dead process had.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Exposure<K> {
    /// Identifies the region, or one copy of it.
    pub key: K,
    /// Whether the process had finished loading the region.
    pub is_loaded: bool,
    /// Size of the region. 0 if unknown.
    pub bytes: u64,
    /// Whether the process has named this region, and no other, as a possible cause of its death.
    pub is_sole_suspect: bool,
}

impl<K> Exposure<K> {
    /// Creates the description of one region.
    pub fn new(key: K, is_loaded: bool, bytes: u64) -> Exposure<K> {
        Exposure { key, is_loaded, bytes, is_sole_suspect: false }
    }
}

/// The current state of a watched region.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Observation {
    /// The datanode that should have the region.
    pub node: NodeKey,
    /// The latest time at which that datanode was alive with the region loaded.
    pub loaded_at: Option<BootTime>,
    /// Whether the datanode sends heartbeats.
    pub is_node_up: bool,
    /// Whether the storage keeps a datanode if a retry kills this one.
    pub has_backup: bool,
}

impl Observation {
    /// Creates an observation.
    pub fn new(
        node: NodeKey,
        loaded_at: Option<BootTime>,
        is_node_up: bool,
        has_backup: bool,
    ) -> Observation {
        Observation { node, loaded_at, is_node_up, has_backup }
    }
}

/// The step that a watched region is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Phase {
    /// The region may be loaded.
    Admitted {
        /// When the region was admitted.
        since: BootTime,
        /// When the region was first seen loaded.
        loaded_at: Option<BootTime>,
    },
    /// The region waits for its batch.
    Queued,
    /// The region waits for its retry.
    Held {
        /// The end of the back-off.
        until: BootTime,
    },
}

/// The history of one region since a process died with it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct CrashRecord {
    /// The datanode that had the region at the last observation.
    pub node: NodeKey,
    /// The datanode to which a failover sends the region.
    pub target: Option<NodeKey>,
    /// The datanode whose process died last with the region.
    pub victim: NodeKey,
    /// When that death was recorded.
    pub died_at: BootTime,
    /// Number of processes that died while they loaded the region.
    pub strikes: u32,
    /// The step of [`CRASH_BACKOFF`], from 1. 0 if the region was never held.
    pub level: u32,
    /// The region's current step.
    pub phase: Phase,
    /// Whether the last death was in an earlier term, so that its victim and its time are unknown.
    pub is_inherited: bool,
    /// Ranks the suspects of one crash: an unfinished load, then the size, then the end of the load.
    suspicion: (bool, u64, Option<BootTime>),
    /// Whether the first victim had loaded the region and reported a size, and no victim had more than [`SMALL_BYTES`].
    is_small: bool,
    /// Whether the region was the sole suspect for the last death.
    was_sole_suspect: bool,
    /// Whether the last observation missed the region. One observation can miss a region that moves.
    was_missed: bool,
    /// Whether a process has died for another reason since the region was last held.
    is_excused: bool,
    /// Number of back-offs that an excuse has shortened.
    excuses: u32,
    /// See [`Victim::pool`].
    pool: u64,
    /// Whether a sibling was held for a crash without this region.
    may_share_cause: bool,
    /// The processes that died last with the region, newest first.
    victims: [Option<(NodeKey, Incarnation)>; 3],
}

impl CrashRecord {
    /// Returns whether the region must not be loaded now.
    pub fn is_waiting(&self) -> bool {
        !matches!(self.phase, Phase::Admitted { .. })
    }

    fn new(Victim { node, pool, .. }: Victim, now: BootTime) -> CrashRecord {
        CrashRecord {
            node,
            target: None,
            victim: node,
            died_at: now,
            strikes: 0,
            level: 0,
            phase: Phase::Admitted { since: now, loaded_at: None },
            suspicion: (false, 0, None),
            is_small: false,
            was_sole_suspect: false,
            was_missed: false,
            is_excused: false,
            excuses: 0,
            pool,
            may_share_cause: false,
            is_inherited: false,
            victims: [None; 3],
        }
    }

    fn hold(&mut self, level: u32, now: BootTime) {
        let step = usize::try_from(level.saturating_sub(1)).unwrap_or(usize::MAX);
        let delay = CRASH_BACKOFF.get(step).or(CRASH_BACKOFF.last()).copied().unwrap_or_default();
        (self.level, self.phase) = (level, Phase::Held { until: now + delay });
    }

    /// Notes the death of a process that this region cannot have caused.
    fn excuse(&mut self, now: BootTime) {
        // The leader may notice a follower that died with the region only after it has held the region.
        let is_same_crash = self.level == 1 && now.since(self.died_at) < PROOF_TIME;
        if self.strikes < SUSPECT_STRIKES || self.excuses >= MAX_EXCUSES || is_same_crash {
            return;
        }
        self.is_excused = true;
        if self.level > 1 && matches!(self.phase, Phase::Held { .. }) {
            self.excuses = self.excuses.saturating_add(1);
            self.hold(1, self.died_at);
        }
    }

    /// Notes that a sibling has recovered. Returns whether that has ended the region's wait.
    fn share_recovery(&mut self, now: BootTime) -> bool {
        if !std::mem::take(&mut self.may_share_cause) || !self.is_waiting() || self.excuses >= MAX_EXCUSES {
            return false;
        }
        // With one strike left, the next crash holds the region again.
        (self.strikes, self.level, self.excuses) = (1, 0, self.excuses.saturating_add(1));
        self.phase = Phase::Admitted { since: now, loaded_at: None };
        true
    }

    /// Returns whether the region was held, or was a suspect whose load or call did not finish.
    fn was_blamed(&self) -> bool {
        self.level > 0 || (self.strikes >= SUSPECT_STRIKES && self.suspicion.0)
    }

    /// Returns whether a region that was never held has waited too long for its batch.
    fn is_overdue(&self, now: BootTime) -> bool {
        self.level == 0 && now.since(self.died_at) >= SEARCH_TIME && Rule::SearchIsLimited.is_enabled()
    }

    /// Applies an observation. Returns whether the record is still needed.
    fn observe(&mut self, seen: &Observation, now: BootTime) -> bool {
        let has_moved = std::mem::replace(&mut self.node, seen.node) != seen.node;
        let loaded = seen.loaded_at.filter(|at| *at > self.died_at);
        self.was_missed = false;
        match &mut self.phase {
            Phase::Admitted { since, loaded_at } => {
                *loaded_at = loaded_at.filter(|_| !has_moved).or(loaded);
                let is_proven =
                    loaded_at.zip(loaded).is_some_and(|(first, last)| last.since(first) >= PROOF_TIME);
                return !is_proven && now.since(*since) < FORGET_AFTER;
            }
            // A datanode that was only cut off still has the region.
            _ if loaded.is_some() => self.phase = Phase::Admitted { since: now, loaded_at: loaded },
            Phase::Held { until } => {
                if now >= *until && (seen.has_backup || !Rule::LastDatanodeIsSpared.is_enabled()) {
                    self.phase = Phase::Queued;
                }
            }
            Phase::Queued => {}
        }
        true
    }

    /// Returns whether the next batch on the region's datanode must wait for this region.
    fn delays_batch(&self, now: BootTime) -> bool {
        let Phase::Admitted { since, loaded_at } = self.phase else { return false };
        (loaded_at.is_none() || self.strikes >= SUSPECT_STRIKES) && now.since(since) < LOAD_TIMEOUT
    }
}

/// The regions that dead processes had, until another process has survived them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Crashes<K> {
    records: BTreeMap<K, CrashRecord>,
    /// The sole suspects that a process has survived, with the end of their [`RELAPSE_TIME`].
    survived: BTreeMap<K, (CrashRecord, BootTime)>,
}

impl<K> Default for Crashes<K> {
    fn default() -> Crashes<K> {
        Crashes { records: BTreeMap::new(), survived: BTreeMap::new() }
    }
}

impl<K: Copy + Ord> Crashes<K> {
    /// Returns the records of all watched regions.
    pub fn records(&self) -> &BTreeMap<K, CrashRecord> {
        &self.records
    }

    /// Returns whether the region must not be loaded now.
    pub fn is_waiting(&self, key: &K) -> bool {
        self.records.get(key).is_some_and(CrashRecord::is_waiting)
    }

    /// Returns the pool of each region that has a strike, or may get its strikes back.
    pub fn suspect_pools(&self, now: BootTime) -> impl Iterator<Item = u64> {
        let survived =
            self.survived.values().filter(move |(_, until)| now < *until).map(|(record, _)| record);
        self.records.values().chain(survived).filter(|record| record.strikes > 0).map(|record| record.pool)
    }

    /// Returns whether the region would get its strikes back if it crashed another process now.
    pub fn may_relapse(&self, key: &K, now: BootTime) -> bool {
        self.survived.get(key).is_some_and(|(_, until)| now < *until)
    }

    /// Records the death of a process with the regions that it had. Returns the region that is held for it, if any.
    pub fn record_death(
        &mut self,
        victim: Victim,
        regions: impl IntoIterator<Item = Exposure<K>>,
        now: BootTime,
    ) -> Option<K> {
        let (mut suspects, mut exposed) = (Vec::new(), BTreeSet::new());
        self.survived.retain(|_, (_, until)| now < *until);
        for Exposure { key, is_loaded, bytes, is_sole_suspect } in regions {
            if let Some((record, _)) = self.survived.remove(&key).filter(|_| is_sole_suspect) {
                self.records.insert(key, record);
            }
            let is_known = self.records.contains_key(&key);
            if !is_known && self.records.len() >= MAX_RECORDS * if is_loaded { 1 } else { 2 } {
                continue;
            }
            let record = self.records.entry(key).or_insert_with(|| CrashRecord::new(victim, now));
            let Phase::Admitted { loaded_at, .. } = record.phase else { continue };
            exposed.insert(key);
            let was_small = if is_known { record.is_small } else { is_loaded && victim.bytes > 0 };
            let is_small = was_small && victim.bytes <= SMALL_BYTES;
            let has_survived =
                is_loaded && loaded_at.is_some_and(|at| victim.alive_at.since(at) >= SMALL_PROOF_TIME);
            if is_small && has_survived && Rule::SmallRegionsProveSooner.is_enabled() {
                *record = CrashRecord { is_small, ..CrashRecord::new(victim, now) };
                continue;
            }
            *record = CrashRecord {
                victims: [victim.process.map(|it| (victim.node, it)), record.victims[0], record.victims[1]],
                is_small,
                was_sole_suspect: is_sole_suspect,
                is_excused: record.is_excused,
                excuses: record.excuses,
                may_share_cause: record.may_share_cause,
                strikes: record.strikes.saturating_add(u32::from(is_known || !is_loaded)),
                level: record.level,
                // A load that no observation has seen yet has ended last.
                suspicion: (!is_loaded, bytes.max(record.suspicion.1), loaded_at.or(Some(now))),
                ..CrashRecord::new(victim, now)
            };
            if record.strikes >= SUSPECT_STRIKES && Rule::CrashesQuarantine.is_enabled() {
                suspects.push((record.suspicion, key));
            }
        }
        // In a mass loss, the records are soon full. Each further death must not cost a pass over them.
        if exposed.is_empty() {
            return None;
        }
        let prime = suspects.iter().max().copied();
        // The crash of a known culprit excuses nobody, or two of them would excuse each other.
        let is_explained = prime.and_then(|(_, key)| self.records.get(&key)).is_some_and(|it| it.level > 0);
        let mut held_siblings = 0_usize;
        for (key, record) in self.records.iter_mut().filter(|(_, it)| it.pool == victim.pool) {
            held_siblings += usize::from(record.level > 0 && prime.is_some_and(|(_, prime)| prime != *key));
            if !exposed.contains(key) {
                record.may_share_cause |= prime.is_some() && record.is_waiting();
                if !is_explained && Rule::OtherDeathsExcuse.is_enabled() {
                    record.excuse(now);
                }
            }
        }
        let ((is_unfinished, ..), key) = prime?;
        // An unfinished load explains the crash, so the regions that were loaded need not wait.
        suspects.retain(|((is_loading, ..), _)| *is_loading == is_unfinished);
        for (_, key) in &suspects {
            self.records.entry(*key).and_modify(|record| record.phase = Phase::Queued);
        }
        let record = self.records.get_mut(&key)?;
        if victim.working_regions <= held_siblings.saturating_mul(2) && Rule::SiblingsMustWork.is_enabled() {
            record.hold(record.level.max(1), now);
            return Some(key);
        }
        // A region that was opened alone is the cause of its earlier strikes too. Three may still be chance.
        let is_proven = suspects.len() == 1 && record.strikes > SUSPECT_STRIKES + 1;
        let level = record.level.max(is_proven.into()).saturating_add(1);
        let is_excused = std::mem::take(&mut record.is_excused) && level > 1 && record.excuses < MAX_EXCUSES;
        record.excuses = record.excuses.saturating_add(u32::from(is_excused));
        record.hold(if is_excused { 1 } else { level }, now);
        Some(key)
    }

    /// Takes back the deaths of processes that have turned out to be alive. A region that is then no suspect stops waiting.
    pub fn revoke_deaths(&mut self, alive: &BTreeSet<(NodeKey, Incarnation)>) {
        for record in self.records.values_mut().filter(|_| Rule::ReturnRevokesStrikes.is_enabled()) {
            for _ in record.victims.iter_mut().filter_map(|victim| victim.take_if(|it| alive.contains(it))) {
                record.strikes = record.strikes.saturating_sub(1);
                if record.strikes < SUSPECT_STRIKES {
                    record.level = 0;
                    record.phase = match record.phase {
                        Phase::Held { .. } => Phase::Queued,
                        phase => phase,
                    };
                }
            }
        }
    }

    /// Gives a watched region its first strike, because a second process with the region has died at the same time.
    pub fn record_shared_death(&mut self, key: &K, now: BootTime) {
        if let Some(record) = self.records.get_mut(key).filter(|it| now.since(it.died_at) < PROOF_TIME) {
            record.strikes = record.strikes.max(1);
        }
    }

    /// Notes where a failover sends a watched region.
    pub fn record_target(&mut self, key: &K, target: NodeKey) {
        if let Some(record) = self.records.get_mut(key) {
            record.target = Some(target);
        }
    }

    /// Forgets a region after a completed migration, in which two processes have survived it.
    pub fn record_migration(&mut self, key: &K) {
        if !self.is_waiting(key) && Rule::MigrationProves.is_enabled() {
            self.records.remove(key);
            self.survived.remove(key);
        }
    }

    /// Continues a hold of an earlier leader. Its back-off begins again.
    pub fn inherit(&mut self, key: K, host: Victim, (strikes, level): (u32, u32), now: BootTime) {
        let mut record = CrashRecord {
            strikes,
            may_share_cause: level == 1,
            is_inherited: true,
            ..CrashRecord::new(host, now)
        };
        record.hold(level, now);
        self.records.insert(key, record);
    }

    /// Ends a region's back-off on an operator's command. Returns whether the region was waiting.
    pub fn retry(&mut self, key: &K) -> bool {
        let record = self.records.get_mut(key).filter(|record| record.is_waiting());
        record.map(|record| record.phase = Phase::Queued).is_some()
    }

    /// Returns whether one region can explain all crashes in a pool. Its batches then go on.
    fn has_single_cause(&self, pool: u64) -> bool {
        let suspects = self.records.values().filter(|it| it.pool == pool && it.strikes >= SUSPECT_STRIKES);
        suspects.map(|it| (it.strikes, !it.may_share_cause)).max().is_some_and(|(_, was_in_all)| was_in_all)
    }

    /// Applies observations, where `None` means that there is nothing to watch any more. Returns the regions that
    /// may be loaded from now on, with their datanodes.
    pub fn advance(&mut self, observations: &[(K, Option<Observation>)], now: BootTime) -> Vec<(K, NodeKey)> {
        let (mut queued, mut busy) = (BTreeMap::<NodeKey, Vec<_>>::new(), BTreeSet::new());
        let mut recovered_pools = BTreeSet::new();
        for (key, seen) in observations {
            let Some(record) = self.records.get_mut(key) else { continue };
            let is_needed = match seen {
                Some(seen) => record.observe(seen, now),
                None => !std::mem::replace(&mut record.was_missed, true),
            };
            if !is_needed {
                recovered_pools.extend((seen.is_some() && record.was_blamed()).then_some(record.pool));
                if record.was_sole_suspect && seen.is_some() {
                    self.survived.insert(*key, (*record, now + RELAPSE_TIME));
                }
                self.records.remove(key);
            } else if record.delays_batch(now) {
                busy.insert(record.node);
            } else if record.phase == Phase::Queued && seen.is_some_and(|seen| seen.is_node_up) {
                queued.entry(record.node).or_default().push((
                    (record.strikes, record.level),
                    record.suspicion,
                    *key,
                ));
            }
        }
        let is_apart = Rule::SuspectsOpenApart.is_enabled();
        let mut admitted = Vec::new();
        for (node, mut waiting) in queued.into_iter().filter(|(node, _)| !is_apart || !busy.contains(node)) {
            waiting.sort_unstable();
            if is_apart {
                let size = batch_size(&waiting.iter().map(|(rank, ..)| *rank).collect::<Vec<_>>());
                let is_overdue =
                    |(.., key): &(_, _, K)| self.records.get(key).is_some_and(|it| it.is_overdue(now));
                if waiting.iter().any(is_overdue) {
                    waiting.retain(is_overdue);
                } else {
                    waiting.truncate(size);
                }
            }
            for (.., key) in waiting {
                self.records
                    .entry(key)
                    .and_modify(|it| it.phase = Phase::Admitted { since: now, loaded_at: None });
                admitted.push((key, node));
            }
        }
        recovered_pools.retain(|pool| !self.has_single_cause(*pool));
        if !recovered_pools.is_empty() && Rule::RecoveryIsShared.is_enabled() {
            let siblings = self.records.iter_mut().filter(|(_, it)| recovered_pools.contains(&it.pool));
            admitted
                .extend(siblings.filter_map(|(key, it)| it.share_recovery(now).then_some((*key, it.node))));
        }
        admitted
    }
}

/// Returns the size of the next batch, given the sorted strikes and levels of a datanode's waiting regions.
fn batch_size(ranks: &[(u32, u32)]) -> usize {
    let (Some(first), Some(last)) = (ranks.first(), ranks.last()) else { return 0 };
    match ranks.partition_point(|rank| rank == first) {
        // Regions with more strikes explain the crashes.
        alike if last.0 > first.0 => alike,
        ..=SINGLE_BATCHES => 1,
        alike => alike / 2,
    }
}

#[cfg(test)]
mod tests;
