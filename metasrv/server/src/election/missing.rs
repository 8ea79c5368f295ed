//! Remembers replicas that have left the election, so that a tool with one address can report them.
//!
//! No setting lists the replicas, and a replica's election key disappears with its lease. Every replica
//! therefore compares each read of the queue with the previous one. The result is kept in memory, and no
//! decision depends on it. A graceful stop counts like a crash, because a signal does not show whether the
//! replica is meant to return.
//!
//! | an entry ends if | example |
//! | --- | --- |
//! | a replica with the same name or address joins | a restart |
//! | a replica with a new name and address joins | a pod that is recreated under another name |
//! | [`RETENTION`] has passed | a scale-down |
//!
//! A replacement can also join first, as in a rolling update with surge. See [`MissingReplicas::replacement`].

use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CandidateRecord, MissingMember};

/// Time after which a missing replica is forgotten.
const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of missing replicas. Clusters have three or five replicas. The oldest entry is dropped first.
const MAX_MISSING: usize = 16;

/// Time for which a new replica can replace one that is still in the election. Covers one step of a rollout.
const REPLACEMENT_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Minimum difference in start time between a replica and its replacement. Replicas that start together do
/// not replace each other.
const MIN_START_GAP_MS: u64 = 1_000;

/// Number of replicas that must remain for an earlier arrival to count as a replacement. Otherwise the last
/// replica of a new cluster would hide the loss of the first.
const MIN_REMAINING: usize = 3;

/// Tracks which replicas have left the election without being replaced.
#[derive(Default)]
pub struct MissingReplicas {
    present: Vec<PresentReplica>,
    /// The missing replicas with the time at which each was missed, oldest first.
    missing: Vec<(Absent, BootTime)>,
}

struct Absent {
    member: MissingMember,
    knows_storage_kinds: bool,
}

struct PresentReplica {
    record: CandidateRecord,
    /// The time until which this replica can replace one that leaves. `None` if it has taken a place already.
    replaces_until: Option<BootTime>,
}

impl MissingReplicas {
    /// Records a read of the election queue. `own` is this replica, which is never missing.
    pub fn update(&mut self, queue: &[CandidateRecord], own: &CandidateRecord, now: BootTime, wall_ms: u64) {
        self.missing.retain(|(_, since)| now.since(*since) < RETENTION);
        let before = std::mem::take(&mut self.present);
        let mut arrivals = Vec::new();
        for record in std::iter::once(own).chain(queue) {
            if self.present.iter().any(|known| known.is(record)) {
                continue;
            }
            let known = before.iter().find(|known| known.is(record));
            let missed = self.missing.len();
            self.missing
                .retain(|(gone, _)| gone.member.name != record.name && gone.member.addr != record.addr);
            if known.is_none() && self.missing.len() == missed {
                arrivals.push(self.present.len());
            }
            let replaces_until = known.and_then(|known| known.replaces_until);
            self.present.push(PresentReplica { record: record.clone(), replaces_until });
        }
        for PresentReplica { record, .. } in before {
            if self.present.iter().any(|known| known.is(&record)) {
                continue;
            }
            match self.replacement(&record, now) {
                Some(replacement) => replacement.replaces_until = None,
                None => {
                    let member = MissingMember { name: record.name, addr: record.addr, since_ms: wall_ms };
                    self.missing
                        .push((Absent { member, knows_storage_kinds: record.knows_storage_kinds }, now));
                }
            }
        }
        for index in arrivals {
            if !self.missing.is_empty() {
                self.missing.remove(0);
            } else if let Some(arrival) = self.present.get_mut(index) {
                arrival.replaces_until = Some(now + REPLACEMENT_WINDOW);
            }
        }
        self.missing.drain(..self.missing.len().saturating_sub(MAX_MISSING));
    }

    /// Returns the missing replicas, oldest first.
    pub fn list(&self) -> Vec<MissingMember> {
        self.missing.iter().map(|(gone, _)| gone.member.clone()).collect()
    }

    /// Returns whether a replica of release 0.1.4 is present or missing.
    pub fn has_older(&self) -> bool {
        self.present.iter().any(|it| !it.record.knows_storage_kinds)
            || self.missing.iter().any(|(gone, _)| !gone.knows_storage_kinds)
    }

    /// Returns a replica that joined shortly before `leaving` left, and started later than it.
    fn replacement(&mut self, leaving: &CandidateRecord, now: BootTime) -> Option<&mut PresentReplica> {
        if self.present.len() < MIN_REMAINING {
            return None;
        }
        self.present.iter_mut().find(|other| {
            other.replaces_until.is_some_and(|until| now < until)
                && other.record.started_at_ms >= leaving.started_at_ms.saturating_add(MIN_START_GAP_MS)
        })
    }
}

impl PresentReplica {
    /// Returns whether `record` belongs to this replica. A restart keeps the name or the address.
    fn is(&self, record: &CandidateRecord) -> bool {
        self.record.name == record.name || self.record.addr == record.addr
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replica `a` starts at second 0, `b` at second 10, and so on.
    fn replica(name: char) -> CandidateRecord {
        let started_at_ms = (u64::from(name) - u64::from('a')) * 10_000;
        CandidateRecord { name: name.into(), addr: format!("{name}:1"), started_at_ms, ..Default::default() }
    }

    /// Applies reads of the queue at the given seconds, as replica `b`. Returns the names that are missing.
    fn missing_after(reads: &[(u64, &str)]) -> String {
        let mut tracker = MissingReplicas::default();
        for (second, names) in reads {
            let queue: Vec<_> = names.chars().map(replica).collect();
            tracker.update(&queue, &replica('b'), BootTime::from_millis(second * 1_000), 1);
        }
        tracker.list().into_iter().map(|gone| gone.name).collect()
    }

    #[test]
    fn an_older_replica_counts_until_it_returns_upgraded() {
        let record = |name: &str, knows_storage_kinds| CandidateRecord {
            name: name.to_owned(),
            addr: name.to_owned(),
            knows_storage_kinds,
            ..Default::default()
        };
        let (own, mut replicas) = (record("b", true), MissingReplicas::default());
        let mut has_older = |queue: &[CandidateRecord]| {
            replicas.update(queue, &own, BootTime::ZERO, 0);
            replicas.has_older()
        };
        assert!(has_older(&[record("a", false)]));
        assert!(has_older(&[]));
        assert!(!has_older(&[record("a", true)]));
        assert!(!has_older(&[]));
    }

    #[test]
    fn a_replica_is_missing_until_it_returns_is_replaced_or_expires() {
        assert_eq!(missing_after(&[(0, "ab"), (1, "abc"), (2, "bc")]), "a");
        assert_eq!(missing_after(&[(0, "abc"), (1, "b"), (2, "bc")]), "a");
        assert_eq!(missing_after(&[(0, "abc"), (1, "b"), (2, "bca")]), "");
        assert_eq!(missing_after(&[(0, "abc"), (1, "bc"), (2, "bcd")]), "");
        assert_eq!(missing_after(&[(0, "abc"), (1, "bcd")]), "");
        assert_eq!(missing_after(&[(0, "abc"), (1, "ab"), (2, "b"), (3, "bd")]), "a");
        assert_eq!(missing_after(&[(0, "abc"), (1, "bc"), (RETENTION.as_secs(), "bc")]), "a");
        assert_eq!(missing_after(&[(0, "abc"), (1, "bc"), (RETENTION.as_secs() + 1, "bc")]), "");
    }

    #[test]
    fn a_recent_arrival_replaces_one_replica() {
        assert_eq!(missing_after(&[(0, "abc"), (1_000, "abcd"), (1_010, "bcd")]), "");
        assert_eq!(missing_after(&[(0, "abc"), (1_000, "abcd"), (1_010, "bcd"), (1_020, "bd")]), "c");
        assert_eq!(missing_after(&[(0, "abc"), (1_000, "abcd"), (2_000, "bcd")]), "a");
        assert_eq!(missing_after(&[(0, "abcd"), (1_000, "abc"), (1_010, "abcd"), (1_020, "bcd")]), "a");
    }

    #[test]
    fn a_replica_does_not_miss_itself_or_a_second_key() {
        assert_eq!(missing_after(&[(0, "abc"), (1, "ac")]), "");
        assert_eq!(missing_after(&[(0, "abca"), (1, "bca")]), "");
    }

    #[test]
    fn the_list_is_bounded() {
        let all: String = ('a'..='z').collect();
        assert_eq!(missing_after(&[(0, &all), (1, "b")]).len(), MAX_MISSING);
    }
}
