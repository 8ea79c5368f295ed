//! Decides how long a keyspace waits for the holders of a dropped keyspace with the same name.
//!
//! The regions of the new keyspace have new ids, so no route connects them with the old holders. The new keyspace is
//! therefore *held*: it has its routes, but gets no lease while [`Drops::may_be_leased`] is true.
//!
//! | fact | kept in | effect on a new leader |
//! | --- | --- | --- |
//! | the holders of each dropped keyspace | the leader's memory | none |
//! | whether any such holder may have a lease | the term's record, before a route is deleted | holds every new keyspace until the leases of earlier terms have expired |
//! | whether a keyspace is held | the keyspace's record, until its first lease | continues the hold |

use std::time::Duration;

use crate::guard::Rule;
use crate::time::BootTime;

/// The leases that one process had on the regions of a dropped keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DroppedLease {
    /// Time by which the leases that this term has granted to the process have expired.
    pub expired_at: BootTime,
    /// Whether the process has confirmed that it stopped writing, or is proven to have exited.
    pub has_stopped: bool,
}

impl DroppedLease {
    /// Describes a process whose routes were just deleted. No lease of this term lasts longer than `grant_wait`.
    pub fn new(last_grant: Option<BootTime>, grant_wait: Duration) -> DroppedLease {
        DroppedLease {
            expired_at: last_grant.map_or(BootTime::ZERO, |at| at + grant_wait),
            has_stopped: false,
        }
    }
}

/// A leader's knowledge of the drops and leases of earlier terms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Drops {
    /// Whether the previous term has recorded that no holder of a dropped keyspace has a lease. An older version never does.
    pub were_complete: bool,
    /// Time by which all leases of earlier terms have expired.
    pub old_leases_expired_at: BootTime,
}

impl Drops {
    /// Returns the time from which this holder cannot write.
    pub fn end_of(&self, holder: DroppedLease) -> BootTime {
        if holder.has_stopped || !Rule::DroppedHoldersAreAwaited.is_enabled() {
            BootTime::ZERO
        } else if Rule::DropCoversEarlierTerms.is_enabled() {
            holder.expired_at.max(self.old_leases_expired_at)
        } else {
            holder.expired_at
        }
    }

    /// Returns the time from which neither these holders nor those of an earlier term's drop can write.
    pub fn end_of_all(&self, holders: impl IntoIterator<Item = DroppedLease>) -> BootTime {
        let is_unknown = !self.were_complete && Rule::DropOutlivesLeader.is_enabled();
        let inherited = if is_unknown { self.old_leases_expired_at } else { BootTime::ZERO };
        holders.into_iter().map(|holder| self.end_of(holder)).fold(inherited, BootTime::max)
    }

    /// Returns whether one of these holders, or one of an earlier term's drop, may still have a lease.
    pub fn may_be_leased(&self, holders: impl IntoIterator<Item = DroppedLease>, now: BootTime) -> bool {
        now < self.end_of_all(holders)
    }
}

/// Returns whether a new leader holds a keyspace whose record has this flag.
pub fn inherits_hold(is_held: bool) -> bool {
    is_held && Rule::HoldOutlivesLeader.is_enabled()
}

/// Returns whether a drop must first withdraw the statement of the term's record that all drops are complete.
pub fn must_record_drop(is_recorded_as_complete: bool) -> bool {
    is_recorded_as_complete && Rule::DropIsRecordedFirst.is_enabled()
}
