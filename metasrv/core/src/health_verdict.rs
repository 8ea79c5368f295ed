//! The cluster's health verdict, which all tools and alerts report.
//!
//! The cluster is **unhealthy** if any of these holds:
//!
//! - A region has no writer ([`Writer::None`]). Its datanode has exited, is silent with no valid lease, or
//!   cannot open the region. This also covers a region that is still being opened after a failover, or has
//!   been opening or moving for [`OPEN_TIMEOUT`].
//! - A region may have no writer ([`Writer::InDoubt`]). Its datanode is silent but may still be writing, or is
//!   [impaired](crate::impairment), or the region's writes are stuck, or its requests fail.
//! - A replica reports a condition of severity "bad", even if every region has a writer
//!   ([`Verdict::with_conditions`]).
//!
//! The first two cases count as **planned** instead if the datanode is away for an announced restart.
//! Otherwise the cluster is **settling** while any region is opening, moving or not yet confirmed by a new
//! leader, and **healthy** once every writer is confirmed. [`crate::disruption`] limits how long it may settle.
//!
//! Without a leader, the server derives the verdict itself: unhealthy once all leases have expired, or after
//! ten seconds if all storages fence. That verdict is never better than the last leader's.
//!
//! The verdict is for reporting only. Failover and lease decisions do not depend on it.

use std::time::Duration;

/// Time after which a region that is still opening or moving counts as having no writer.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the leader's connection to the datanode process that holds the leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contact {
    /// The process has an open stream, and its heartbeats arrive.
    Heard,
    /// The leader is new, and the process has not connected yet.
    Awaited,
    /// The process's stream has closed, or its heartbeats have stopped.
    Silent,
    /// The process has exited.
    Ended,
}

/// The lease state of one region on its datanode, as known to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseStatus {
    /// The region has a valid lease from the current term.
    Leased,
    /// The region has no lease yet, or its lease has expired.
    Unleased,
    /// A procedure is moving the region to or from the datanode.
    Moving,
    /// The datanode cannot open the region, has taken too long, or is still opening it after a failover.
    Down,
}

/// Whether a region has a writer, as far as the leader can determine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer {
    /// The current leader renewed the lease, and the datanode still sends heartbeats.
    Confirmed,
    /// The datanode has not connected to the new leader yet. A lease from an earlier term may still be valid.
    Unconfirmed,
    /// The datanode is silent but may still be writing, or it is impaired, or the region's writes are stuck or its
    /// requests fail.
    InDoubt,
    /// The datanode is opening the region, and has no lease for it yet.
    Opening,
    /// The region is moving to another datanode.
    Moving,
    /// No datanode can write to the region.
    None,
}

impl Writer {
    /// Determines the writer state of a region. `may_write` is true if the datanode may still hold a lease,
    /// or if fencing lets it write after its leases expire.
    pub fn classify(contact: Contact, may_write: bool, standing: LeaseStatus) -> Writer {
        match (contact, standing) {
            (Contact::Awaited, _) => Writer::Unconfirmed,
            (Contact::Silent, _) if may_write => Writer::InDoubt,
            (Contact::Silent | Contact::Ended, _) | (Contact::Heard, LeaseStatus::Down) => Writer::None,
            (Contact::Heard, LeaseStatus::Leased) => Writer::Confirmed,
            (Contact::Heard, LeaseStatus::Unleased) => Writer::Opening,
            (Contact::Heard, LeaseStatus::Moving) => Writer::Moving,
        }
    }

    /// Returns the stable name of this writer state, such as `in_doubt`.
    pub fn name(self) -> &'static str {
        match self {
            Writer::Confirmed => "confirmed",
            Writer::Unconfirmed => "unconfirmed",
            Writer::InDoubt => "in_doubt",
            Writer::Opening => "opening",
            Writer::Moving => "moving",
            Writer::None => "none",
        }
    }

    /// Returns whether writes to the region fail, or may fail.
    pub fn is_missing(self) -> bool {
        matches!(self, Writer::InDoubt | Writer::None)
    }
}

/// The overall health of the cluster. Variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Verdict {
    /// Every region has a confirmed writer.
    #[default]
    Healthy,
    /// Some regions are opening, moving or unconfirmed, but no writer is missing.
    Settling,
    /// Writers are missing only on datanodes that announced a restart.
    Planned,
    /// A region has no writer, or may have none, outside an announced restart. Also used if a replica reports
    /// a bad condition.
    Unhealthy,
}

impl Verdict {
    /// All verdicts, from best to worst.
    pub const ALL: [Verdict; 4] = [Verdict::Healthy, Verdict::Settling, Verdict::Planned, Verdict::Unhealthy];

    /// Returns the stable name of this verdict, such as `healthy`.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Settling => "settling",
            Verdict::Planned => "planned",
            Verdict::Unhealthy => "unhealthy",
        }
    }

    /// Returns the verdict on the cluster, given this verdict on its writers. A bad condition makes the cluster
    /// unhealthy even if every region has a writer.
    pub fn with_conditions(self, has_bad_condition: bool) -> Verdict {
        if has_bad_condition { Verdict::Unhealthy } else { self }
    }

    /// Parses a verdict's name. An unknown name gives [`Verdict::Unhealthy`], so that it is never mistaken
    /// for health.
    pub fn named(name: &str) -> Verdict {
        Verdict::ALL.into_iter().find(|verdict| verdict.name() == name).unwrap_or(Verdict::Unhealthy)
    }
}

/// The number of regions in each writer state, and the resulting health verdict.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct WriterCounts {
    /// Total number of regions.
    pub regions: u64,
    /// Number of regions with a confirmed writer ([`Writer::Confirmed`]).
    pub confirmed: u64,
    /// Number of regions whose datanode has not connected to the new leader yet ([`Writer::Unconfirmed`]).
    pub unconfirmed: u64,
    /// Number of regions that may have no writer ([`Writer::InDoubt`]).
    pub in_doubt: u64,
    /// Number of regions that are opening or moving ([`Writer::Opening`], [`Writer::Moving`]).
    pub under_way: u64,
    /// Number of regions without a writer ([`Writer::None`]).
    pub without_writer: u64,
    /// The worst verdict among the counted regions.
    pub verdict: Verdict,
}

impl WriterCounts {
    /// Adds `regions` regions in the state `writer`. `is_planned` is true if their datanode is away for an
    /// announced restart.
    pub fn count(&mut self, writer: Writer, regions: usize, is_planned: bool) {
        let missing = if is_planned { Verdict::Planned } else { Verdict::Unhealthy };
        let (counter, verdict) = match writer {
            Writer::Confirmed => (&mut self.confirmed, Verdict::Healthy),
            Writer::Unconfirmed => (&mut self.unconfirmed, Verdict::Settling),
            Writer::Opening | Writer::Moving => (&mut self.under_way, Verdict::Settling),
            Writer::InDoubt => (&mut self.in_doubt, missing),
            Writer::None => (&mut self.without_writer, missing),
        };
        let regions = u64::try_from(regions).unwrap_or(u64::MAX);
        *counter = counter.saturating_add(regions);
        self.regions = self.regions.saturating_add(regions);
        if regions > 0 {
            self.verdict = self.verdict.max(verdict);
        }
    }

    /// Returns the number of regions whose writer [is missing](Writer::is_missing).
    pub fn missing(&self) -> u64 {
        self.in_doubt.saturating_add(self.without_writer)
    }
}

macro_rules! cause_codes {
    ($($(#[$meta:meta])* $code:ident = $name:literal;)*) => {
        /// The kind of a cause that explains a verdict. `docs/runbook.md` lists each with its cure.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[non_exhaustive]
        pub enum CauseCode {
            $($(#[$meta])* $code,)*
        }

        impl CauseCode {
            /// Every cause code.
            pub const ALL: &[CauseCode] = &[$(CauseCode::$code),*];

            /// Returns the stable name of this code, such as `node_lost`.
            pub fn name(self) -> &'static str {
                match self { $(CauseCode::$code => $name),* }
            }

            /// Parses a code's name. Returns `None` for a code of a newer version.
            pub fn named(name: &str) -> Option<CauseCode> {
                CauseCode::ALL.iter().copied().find(|code| code.name() == name)
            }
        }
    };
}

cause_codes! {
    /// etcd does not answer.
    EtcdSilent = "etcd_silent";
    /// etcd is out of space.
    EtcdFull = "etcd_full";
    /// A datanode is silent, or its process has exited.
    NodeLost = "node_lost";
    /// A datanode shut down cleanly, but still has regions.
    NodeStopped = "node_stopped";
    /// A datanode cannot open a region.
    OpenFailed = "open_failed";
    /// A region has writes in flight, and none completes.
    WritesStuck = "writes_stuck";
    /// A datanode fails its storage checks.
    NodeImpaired = "node_impaired";
    /// A datanode sends heartbeats, but its port accepts no connection.
    PortUnreachable = "port_unreachable";
    /// At least half of a storage's datanodes fail their checks.
    StorageDown = "storage_down";
    /// A guard keeps regions on an impaired datanode.
    EvacuationHeld = "evacuation_held";
    /// A restored region has not been compared with its storage yet.
    RestorePending = "restore_pending";
    /// A restored region's keys are held until an operator confirms.
    RestoreHeld = "restore_held";
    /// Regions wait for an announced restart.
    RestartPlanned = "restart_planned";
    /// An operator paused failovers, or the leader holds them after a stall.
    FailoverPaused = "failover_paused";
    /// Maintenance mode is on.
    Maintenance = "maintenance";
    /// The brake holds failovers, because many datanodes went silent together.
    TooManySilent = "too_many_silent";
    /// No other datanode can take the regions.
    NoTarget = "no_target";
    /// Clients' requests to a region keep failing or timing out.
    RequestsFail = "requests_fail";
    /// A region is held back, because it kills the processes that open it, or fails on several datanodes.
    Quarantined = "quarantined";
    /// Faults have followed each other for too long, and some writers are still not confirmed.
    NotRecovered = "not_recovered";
    /// The leader is so far behind its heartbeats that leases may expire.
    LeaderOverloaded = "leader_overloaded";
    /// The metadata was restored, and leases that it does not record may still be valid.
    UnrecordedLeases = "unrecorded_leases";
    /// A new keyspace waits for the holders of a dropped keyspace with its name.
    DropPending = "drop_pending";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leased_region_of_a_node_that_is_heard_is_confirmed() {
        for contact in [Contact::Heard, Contact::Awaited, Contact::Silent, Contact::Ended] {
            for standing in
                [LeaseStatus::Leased, LeaseStatus::Unleased, LeaseStatus::Moving, LeaseStatus::Down]
            {
                let is_confirmed = Writer::classify(contact, true, standing) == Writer::Confirmed;
                assert_eq!(is_confirmed, (contact, standing) == (Contact::Heard, LeaseStatus::Leased));
            }
        }
        assert_eq!(Writer::classify(Contact::Silent, true, LeaseStatus::Leased), Writer::InDoubt);
        assert_eq!(Writer::classify(Contact::Silent, false, LeaseStatus::Unleased), Writer::None);
        assert_eq!(Writer::classify(Contact::Ended, true, LeaseStatus::Leased), Writer::None);
    }

    #[test]
    fn the_worst_region_decides_and_a_plan_excuses_only_its_own() {
        let mut census = WriterCounts::default();
        for (writer, regions, is_planned, verdict) in [
            (Writer::Confirmed, 4, true, Verdict::Healthy),
            (Writer::None, 0, false, Verdict::Healthy),
            (Writer::Unconfirmed, 4, false, Verdict::Settling),
            (Writer::None, 4, true, Verdict::Planned),
            (Writer::InDoubt, 1, false, Verdict::Unhealthy),
            (Writer::None, 1, true, Verdict::Unhealthy),
        ] {
            census.count(writer, regions, is_planned);
            assert_eq!(census.verdict, verdict, "{writer:?}");
        }
        assert_eq!((census.regions, census.missing()), (14, 6));
    }

    #[test]
    fn a_bad_condition_makes_every_verdict_unhealthy() {
        for verdict in Verdict::ALL {
            assert_eq!(verdict.with_conditions(false), verdict);
            assert_eq!(verdict.with_conditions(true), Verdict::Unhealthy);
        }
    }
}
