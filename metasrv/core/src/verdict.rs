//! Who writes to a region as far as a leader can tell, and the one verdict that all tools and alerts make of it.
//!
//! Health is reported only where every writer is confirmed, and an outage only where one is missing or in doubt. What lies between has a name
//! and an end. No decision depends on anything here.

use std::time::Duration;

/// A region that opens or moves for longer than this has no writer.
pub const OPENS_WITHIN: Duration = Duration::from_secs(10);

/// What the leader hears of the process that a datanode's leases are for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contact {
    /// It has a stream, and its heartbeats come.
    Heard,
    /// The leader is new, and it has not come yet.
    Awaited,
    /// Its stream has ended, or its heartbeats have.
    Silent,
    /// It has ended.
    Ended,
}

/// What the leader knows of one region on its datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// A lease of this term holds.
    Leased,
    /// It has none yet, or none any more.
    Unleased,
    /// A procedure takes it away, or brings it.
    Moving,
    /// The datanode cannot open it, has taken too long, or is opening it in the place of a lost one.
    Down,
}

/// Who writes to a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer {
    /// This leader renewed the lease, and the datanode still answers.
    Confirmed,
    /// A lease of an earlier term may hold.
    Unconfirmed,
    /// The datanode is silent, and may write still.
    InDoubt,
    /// The datanode is about to.
    Opening,
    /// It changes hands.
    Moving,
    /// Nobody.
    None,
}

impl Writer {
    /// Of a region. `may_write`: a lease of its datanode may hold, or the datanode writes past its leases.
    pub fn of(contact: Contact, may_write: bool, standing: Standing) -> Writer {
        match (contact, standing) {
            (Contact::Awaited, _) => Writer::Unconfirmed,
            (Contact::Silent, _) if may_write => Writer::InDoubt,
            (Contact::Silent | Contact::Ended, _) | (Contact::Heard, Standing::Down) => Writer::None,
            (Contact::Heard, Standing::Leased) => Writer::Confirmed,
            (Contact::Heard, Standing::Unleased) => Writer::Opening,
            (Contact::Heard, Standing::Moving) => Writer::Moving,
        }
    }

    /// Its stable name.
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

    /// Whether writes to the region fail, or may.
    pub fn is_missing(self) -> bool {
        matches!(self, Writer::InDoubt | Writer::None)
    }
}

/// How the whole is, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Verdict {
    /// Every writer is confirmed.
    #[default]
    Healthy,
    /// Some are not yet, and nobody is kept from writing.
    Settling,
    /// Regions wait for an announced restart.
    Planned,
    /// Some other region has no writer, or may have none.
    Unhealthy,
}

impl Verdict {
    /// All of them.
    pub const ALL: [Verdict; 4] = [Verdict::Healthy, Verdict::Settling, Verdict::Planned, Verdict::Unhealthy];

    /// Its stable name.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Settling => "settling",
            Verdict::Planned => "planned",
            Verdict::Unhealthy => "unhealthy",
        }
    }

    /// By its name. What is not known is not taken for health.
    pub fn named(name: &str) -> Verdict {
        Verdict::ALL.into_iter().find(|verdict| verdict.name() == name).unwrap_or(Verdict::Unhealthy)
    }
}

/// Regions, counted by their writers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Census {
    /// All of them.
    pub regions: u64,
    /// [`Writer::Confirmed`].
    pub confirmed: u64,
    /// [`Writer::Unconfirmed`].
    pub unconfirmed: u64,
    /// [`Writer::InDoubt`].
    pub in_doubt: u64,
    /// [`Writer::Opening`] and [`Writer::Moving`].
    pub under_way: u64,
    /// [`Writer::None`].
    pub without_writer: u64,
    /// What the worst of them comes to.
    pub verdict: Verdict,
}

impl Census {
    /// So many regions have this writer. `is_planned`: their datanode is away for an announced restart.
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

    /// Regions whose writer [is missing](Writer::is_missing).
    pub fn missing(&self) -> u64 {
        self.in_doubt.saturating_add(self.without_writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leased_region_of_a_node_that_is_heard_is_confirmed() {
        for contact in [Contact::Heard, Contact::Awaited, Contact::Silent, Contact::Ended] {
            for standing in [Standing::Leased, Standing::Unleased, Standing::Moving, Standing::Down] {
                let is_confirmed = Writer::of(contact, true, standing) == Writer::Confirmed;
                assert_eq!(is_confirmed, (contact, standing) == (Contact::Heard, Standing::Leased));
            }
        }
        assert_eq!(Writer::of(Contact::Silent, true, Standing::Leased), Writer::InDoubt);
        assert_eq!(Writer::of(Contact::Silent, false, Standing::Unleased), Writer::None);
        assert_eq!(Writer::of(Contact::Ended, true, Standing::Leased), Writer::None);
    }

    #[test]
    fn the_worst_region_decides_and_a_plan_excuses_only_its_own() {
        let mut census = Census::default();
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
}
