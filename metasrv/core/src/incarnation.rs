//! Decides which process of a node may be granted leases.
//!
//! After a restart, two processes may claim the same node id, and the old one may be paused, partitioned or
//! still running. They are treated like different nodes. The new process gets the regions only after all
//! leases of the old one have expired, and under raised epochs (`SuccessorWaitsForGrants`,
//! `SuccessorWaitsForTerms`, `SuccessorRaisesEpochs`).

use std::time::Duration;

use crate::guard::{Rule, carried, holds};
use crate::id::Incarnation;
use crate::time::BootTime;

/// Upper bound on how long a node's old process must be silent before a new one may replace it, whatever the
/// heartbeat interval.
const MAX_REPLACEMENT_DELAY: Duration = Duration::from_secs(2);

/// Tracks which process of a node may be granted leases, and which process is waiting to replace it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Holder {
    /// The process recorded in the store. `None` if no process of this node was ever granted a lease.
    recorded: Option<Incarnation>,
    /// The newest process waiting to be recorded. While there is one, the recorded process gets no leases.
    successor: Option<Incarnation>,
    /// Time at which this leader last granted the recorded process a lease.
    last_grant: Option<BootTime>,
    /// Whether the recorded process is proved to have exited.
    ended: bool,
}

/// The admission status of a process that claims a node id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdmissionStatus {
    /// The process is the one recorded in the store, and may be granted leases.
    Current,
    /// The process may be recorded now. It gets no leases until then.
    Admissible,
    /// The process may be recorded at the given time, once its predecessor's leases have expired.
    Waits(BootTime),
    /// The process is superseded by another one, which has the given incarnation epoch.
    Stale(u64),
}

impl Holder {
    /// Creates the state at the start of a term from the process recorded in the store.
    pub fn recorded(incarnation: Incarnation) -> Holder {
        Holder { recorded: Some(incarnation), ..Holder::default() }
    }

    /// Returns the admission status of the process `offered`. A process newer than all known ones becomes the
    /// successor.
    ///
    /// `old_leases_expired_at` is the time by which all leases of earlier terms have expired. `grant_wait` is
    /// the maximum validity of a lease granted in this term.
    pub fn offer(
        &mut self,
        offered: Incarnation,
        holds: Holds,
        old_leases_expired_at: BootTime,
        grant_wait: Duration,
        now: BootTime,
    ) -> AdmissionStatus {
        match self.newest() {
            Some(newest) if offered < newest || (offered.epoch == newest.epoch && offered != newest) => {
                return AdmissionStatus::Stale(newest.epoch);
            }
            _ if self.recorded == Some(offered) => return AdmissionStatus::Current,
            _ => self.successor = Some(offered),
        }
        let free_at = match (self.recorded, holds) {
            (None, _) | (_, Holds::Nothing) => BootTime::ZERO,
            _ if self.ended => BootTime::ZERO,
            (Some(_), Holds::Regions) => {
                let own = self.last_grant.map_or(BootTime::ZERO, |granted| granted + grant_wait);
                let own = carried(Rule::SuccessorWaitsForGrants, own, || BootTime::ZERO);
                carried(Rule::SuccessorWaitsForTerms, old_leases_expired_at, || BootTime::ZERO).max(own)
            }
        };
        if now >= free_at { AdmissionStatus::Admissible } else { AdmissionStatus::Waits(free_at) }
    }

    /// Makes `incarnation` the recorded process. Call this after the store has committed it.
    pub fn record(&mut self, incarnation: Incarnation) {
        self.recorded = Some(incarnation);
        if self.successor == Some(incarnation) {
            self.successor = None;
        }
        self.last_grant = None;
        self.ended = false;
    }

    /// Handles proof that the process `ended` has exited ([`crate::failover::ExitProof`]). Returns whether it
    /// is the recorded process.
    ///
    /// If so, it gets no more leases, and a successor need not wait for its existing ones.
    pub fn certify_end(&mut self, ended: Incarnation) -> bool {
        let is_recorded = holds(Rule::EndOfTheRecorded, self.recorded == Some(ended));
        self.ended |= is_recorded;
        is_recorded
    }

    /// Returns whether `incarnation` may be granted leases now.
    pub fn may_be_granted(&self, incarnation: Incarnation) -> bool {
        self.recorded == Some(incarnation) && self.successor.is_none() && !self.ended
    }

    /// Records that a lease was granted to the recorded process at `now`.
    pub fn granted(&mut self, now: BootTime) {
        self.last_grant = Some(self.last_grant.map_or(now, |before| before.max(now)));
    }

    /// Returns the time at which this leader last granted the recorded process a lease.
    pub fn last_grant(&self) -> Option<BootTime> {
        self.last_grant
    }

    /// Returns the state after `by` has elapsed, by moving timestamps back, but not before `oldest`. Used by
    /// the model checker, which keeps `now` constant.
    #[cfg(feature = "mutations")]
    pub fn aged(self, by: Duration, oldest: BootTime) -> Holder {
        Holder { last_grant: self.last_grant.map(|granted| granted.before(by).max(oldest)), ..self }
    }

    /// Returns the newest known process of the node, whether recorded or not.
    pub fn newest(&self) -> Option<Incarnation> {
        self.recorded.max(self.successor)
    }

    /// Returns the process that is recorded in the store.
    pub fn current(&self) -> Option<Incarnation> {
        self.recorded
    }
}

/// The connection state of a node's newest known process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The process has a heartbeat stream and is sending heartbeats.
    Serves,
    /// The process has been silent for the given time, but its stream is not known to have closed. This
    /// includes a process that has not connected in this term.
    Silent(Duration),
    /// The stream of the process has closed, and the process has been silent for the given time.
    Left(Duration),
}

/// Whether a new process holds the lock on its predecessor's data directory. The kernel gives that lock to
/// one process at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Directory {
    /// The new process holds the same directory lock on the same machine.
    Same,
    /// The new process holds a different lock, or its lock is unknown.
    Other,
}

/// Returns whether a newer process may be offered as the replacement of a node's known process.
///
/// - A process that is serving is never replaced. A second process with its id is a misconfiguration or a
///   clone.
/// - A silent process gets two heartbeat intervals, at most 2 s, to return. Streams can reconnect, and after
///   a leader change each node reconnects within one interval.
/// - Holding the same directory lock allows immediate replacement, but only if the old stream has closed. A
///   clone of a running virtual machine has the same lock while the original still serves.
pub fn may_replace(before: Presence, directory: Directory, interval: Duration) -> bool {
    match (before, directory) {
        (Presence::Serves, _) => false,
        (Presence::Left(_), Directory::Same) => true,
        (Presence::Left(silence) | Presence::Silent(silence), _) => {
            silence >= (interval * 2).min(MAX_REPLACEMENT_DELAY)
        }
    }
}

/// Whether any region is routed to a node, and so could be written by two of its processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holds {
    /// No region is routed to the node, so there are no leases to wait for.
    Nothing,
    /// At least one region is routed to the node.
    Regions,
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_millis(5_050);

    fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    fn process(epoch: u64, nonce: u64) -> Incarnation {
        Incarnation { epoch, nonce }
    }

    fn offer(holder: &mut Holder, offered: Incarnation, now: u64) -> AdmissionStatus {
        holder.offer(offered, Holds::Regions, at(2_000), WAIT, at(now))
    }

    #[test]
    fn the_first_process_of_a_node_is_admitted_at_once_but_granted_only_when_recorded() {
        let mut holder = Holder::default();
        assert_eq!(offer(&mut holder, process(10, 1), 0), AdmissionStatus::Admissible);
        assert!(!holder.may_be_granted(process(10, 1)));
        holder.record(process(10, 1));
        assert_eq!(offer(&mut holder, process(10, 1), 1), AdmissionStatus::Current);
        assert!(holder.may_be_granted(process(10, 1)));
    }

    #[test]
    fn a_restarted_process_waits_for_what_its_predecessor_was_granted() {
        let mut holder = Holder::recorded(process(10, 1));
        holder.granted(at(3_000));
        assert_eq!(offer(&mut holder, process(11, 2), 3_500), AdmissionStatus::Waits(at(8_050)));
        assert!(!holder.may_be_granted(process(10, 1)), "from now on the predecessor gets nothing");
        assert_eq!(offer(&mut holder, process(11, 2), 8_050), AdmissionStatus::Admissible);
    }

    #[test]
    fn a_restarted_process_waits_for_what_earlier_terms_granted() {
        let mut holder = Holder::recorded(process(10, 1));
        assert_eq!(offer(&mut holder, process(11, 2), 1_000), AdmissionStatus::Waits(at(2_000)));
        assert_eq!(offer(&mut holder, process(11, 2), 2_000), AdmissionStatus::Admissible);
    }

    #[test]
    fn without_regions_nobody_waits() {
        let mut holder = Holder::recorded(process(10, 1));
        let standing = holder.offer(process(11, 2), Holds::Nothing, at(9_000), WAIT, at(0));
        assert_eq!(standing, AdmissionStatus::Admissible);
    }

    #[test]
    fn a_certified_end_ends_all_waiting_and_all_grants_of_that_process_and_of_no_other() {
        let mut holder = Holder::recorded(process(10, 1));
        holder.granted(at(3_000));
        assert!(!holder.certify_end(process(9, 1)), "an older one ended long ago");
        assert!(!holder.certify_end(process(10, 2)), "the nonce is another one's");
        assert!(holder.may_be_granted(process(10, 1)));
        assert!(holder.certify_end(process(10, 1)));
        assert!(!holder.may_be_granted(process(10, 1)), "the dead are granted nothing");
        assert_eq!(offer(&mut holder, process(11, 2), 3_001), AdmissionStatus::Admissible);
        holder.record(process(11, 2));
        assert!(holder.may_be_granted(process(11, 2)), "the end was its predecessor's");
    }

    #[test]
    fn an_older_process_is_told_what_is_known() {
        let mut holder = Holder::recorded(process(10, 1));
        assert_eq!(offer(&mut holder, process(9, 5), 0), AdmissionStatus::Stale(10));
        assert_eq!(
            offer(&mut holder, process(10, 2), 0),
            AdmissionStatus::Stale(10),
            "same instant, another process"
        );
        offer(&mut holder, process(12, 3), 0);
        assert_eq!(
            offer(&mut holder, process(11, 4), 0),
            AdmissionStatus::Stale(12),
            "older than the one that waits"
        );
        assert_eq!(
            offer(&mut holder, process(10, 1), 0),
            AdmissionStatus::Stale(12),
            "the recorded one is superseded"
        );
    }

    #[test]
    fn a_third_process_takes_the_place_of_the_one_that_waits() {
        let mut holder = Holder::recorded(process(10, 1));
        holder.granted(at(3_000));
        offer(&mut holder, process(11, 2), 3_100);
        assert_eq!(offer(&mut holder, process(12, 3), 8_100), AdmissionStatus::Admissible);
        holder.record(process(12, 3));
        assert!(holder.may_be_granted(process(12, 3)));
    }

    #[test]
    fn recording_a_process_that_was_overtaken_meanwhile_grants_nobody() {
        let mut holder = Holder::default();
        offer(&mut holder, process(10, 1), 0);
        offer(&mut holder, process(11, 2), 0);
        holder.record(process(10, 1));
        assert!(!holder.may_be_granted(process(10, 1)));
        assert!(!holder.may_be_granted(process(11, 2)));
    }

    /// Checks that a serving process is never replaced, and that a silent or disconnected one is replaced as
    /// early as allowed.
    #[test]
    fn a_newer_process_follows_one_that_is_not_heard_any_more() {
        let second = Duration::from_secs(1);
        for directory in [Directory::Same, Directory::Other] {
            assert!(!may_replace(Presence::Serves, directory, second), "a clone has the same lock");
            assert!(!may_replace(Presence::Silent(second), directory, second), "it may come back");
            assert!(may_replace(Presence::Silent(second * 2), directory, second));
            assert!(may_replace(Presence::Silent(MAX_REPLACEMENT_DELAY), directory, second * 60));
        }
        assert!(may_replace(Presence::Left(Duration::ZERO), Directory::Same, second));
        assert!(!may_replace(Presence::Left(second), Directory::Other, second));
        assert!(may_replace(Presence::Left(second * 2), Directory::Other, second));
    }

    /// Checks the recorded process and last grant time, on which failover decisions depend, after grants and
    /// after a new process is recorded.
    #[test]
    fn it_says_which_process_is_recorded_and_when_that_was_granted_anything() {
        let mut holder = Holder::default();
        assert_eq!((holder.current(), holder.last_grant()), (None, None));
        holder.record(process(10, 1));
        holder.granted(at(3_000));
        holder.granted(at(2_000));
        assert_eq!((holder.current(), holder.last_grant()), (Some(process(10, 1)), Some(at(3_000))));
        holder.record(process(11, 2));
        assert_eq!((holder.current(), holder.last_grant()), (Some(process(11, 2)), None));
    }
}
