//! Chooses the copy of a region that serves a read, and tracks which copies to avoid. This module does no I/O
//! and reads no clock.
//!
//! | an attempt | later reads avoid | for |
//! | --- | --- | --- |
//! | is refused | that copy | 1 s |
//! | loses its connection | all copies on that datanode | 1 s |
//! | has no response within the hedge delay | all copies on that datanode | 100 ms, doubling up to 1 s |
//!
//! When that time is over, one read probes the copy while the others still avoid it. A response from the
//! datanode ends its avoidance, and a successful read ends that of the copy. An avoided copy is still used
//! when no other is left.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use tokio::time::Instant;

use crate::route_table::{Route, RouteFollower, RouteState};

/// Time for which a copy is avoided after a failure. Also the longest time between two probes.
const AVOID_FAILED: Duration = Duration::from_secs(1);

/// Time for which a copy is avoided after its first late response. It is short, so that a brief stall does not
/// unbalance the copies.
const AVOID_LATE: Duration = Duration::from_millis(100);

/// Maximum number of avoided copies and datanodes. At about 60 bytes each, they take 250 KiB.
const MAX_AVOIDED: usize = 4_096;

/// Shortest time that a read waits for one copy before it also tries the next.
pub(crate) const MIN_HEDGE_DELAY: Duration = Duration::from_millis(20);

/// The followers of one region that may serve reads, and the zones of all its copies.
pub(crate) struct Followers {
    writer_zone: Arc<str>,
    followers: Box<[(RouteFollower, Arc<str>)]>,
    /// Counts the region's reads. A counter shared between regions could send all reads of a region to one
    /// copy, if the keys follow a pattern.
    turn: AtomicUsize,
}

impl Followers {
    /// Creates the list from the followers and their zones.
    pub(crate) fn new(writer_zone: Arc<str>, followers: Box<[(RouteFollower, Arc<str>)]>) -> Followers {
        // A random start spreads the first reads of many clients.
        let turn = AtomicUsize::new(usize::from(rand::rng().random::<u16>()));
        Followers { writer_zone, followers, turn }
    }

    /// Returns the position of a new read in the region's rotation.
    pub(crate) fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns all copies of the region of `route`, for a caller in `zone`. An empty zone matches no copy.
    pub(crate) fn copies<'a>(
        &'a self,
        route: &'a Route,
        zone: &'a str,
    ) -> impl Iterator<Item = Candidate<'a>> {
        let is_remote = move |other: &str| zone.is_empty() || zone != other;
        let writer = Candidate { is_remote: is_remote(&self.writer_zone), ..Candidate::writer(route) };
        let followers = self.followers.iter().map(move |(follower, zone)| Candidate {
            id: CopyId { region: route.region_id, node: follower.node_id },
            addr: &follower.node_addr,
            is_remote: is_remote(zone),
            is_down: false,
        });
        std::iter::once(writer).chain(followers)
    }
}

/// Identifies the copy of a region on one datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct CopyId {
    pub(crate) region: u64,
    pub(crate) node: u64,
}

/// A copy to which a read could be sent.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: CopyId,
    pub(crate) addr: &'a Arc<str>,
    /// Whether the copy is outside the caller's zone.
    is_remote: bool,
    /// Whether the route shows that the datanode cannot be reached.
    is_down: bool,
}

impl Candidate<'_> {
    /// Returns the copy on the datanode that owns the region.
    pub(crate) fn writer(route: &Route) -> Candidate<'_> {
        Candidate {
            id: CopyId { region: route.region_id, node: route.node_id },
            addr: &route.node_addr,
            is_remote: true,
            is_down: route.state == RouteState::LeaderEnded || route.node_addr.is_empty(),
        }
    }
}

/// The outcome of one attempt, as far as it concerns the choice of copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The copy returned a result after this time.
    Served(Duration),
    /// The datanode responded that the copy cannot serve the read.
    Refused,
    /// The connection failed, or the datanode is unavailable.
    Broken,
    /// The hedge delay passed without a response.
    Late,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Subject {
    Datanode(u64),
    Copy(CopyId),
}

struct Avoidance {
    until: Instant,
    period: Duration,
}

/// The recent failures and the response time of the copies that one route cache reads from.
#[derive(Default)]
pub(crate) struct CopyHealth {
    avoided: HashMap<Subject, Avoidance>,
    /// Moving average of the response time.
    mean: Duration,
    /// Moving average of the response time's distance from `mean`.
    deviation: Duration,
}

impl CopyHealth {
    /// Chooses a copy: one that is not avoided, then one in the caller's zone. `turn` selects among equals.
    pub(crate) fn choose<'a>(
        &mut self,
        copies: &[Candidate<'a>],
        turn: usize,
        now: Instant,
    ) -> Option<Candidate<'a>> {
        let is_avoided = |subject| self.avoided.get(&subject).is_some_and(|avoided| avoided.until > now);
        let rank = |copy: &Candidate<'_>| {
            let [datanode, copy_itself] = subjects(copy.id).map(is_avoided);
            (copy.is_down, datanode, copy_itself, copy.is_remote)
        };
        let best = copies.iter().map(rank).min()?;
        let mut equals = copies.iter().filter(|copy| rank(copy) == best);
        let chosen = *equals.nth(turn.checked_rem(equals.clone().count())?)?;
        for subject in subjects(chosen.id) {
            // This read is the probe. Other reads avoid the copy until it has responded.
            if let Some(avoided) = self.avoided.get_mut(&subject).filter(|avoided| avoided.until <= now) {
                avoided.period = AVOID_FAILED.min(avoided.period * 2);
                avoided.until = now + avoided.period;
            }
        }
        Some(chosen)
    }

    /// Records the outcome of an attempt.
    pub(crate) fn record(&mut self, copy: CopyId, outcome: Outcome, now: Instant) {
        let [datanode, copy] = subjects(copy);
        match outcome {
            Outcome::Served(took) => {
                self.avoided.remove(&datanode);
                self.avoided.remove(&copy);
                // The cap keeps a single outlier from delaying the hedges of the next reads.
                let took = took.min(self.hedge_delay() * 2);
                self.deviation = (self.deviation * 3 + self.mean.abs_diff(took)) / 4;
                self.mean = (self.mean * 7 + took) / 8;
            }
            Outcome::Refused => {
                self.avoided.remove(&datanode);
                self.avoid(copy, AVOID_FAILED, now);
            }
            Outcome::Broken | Outcome::Late => {
                let period = if outcome == Outcome::Late { AVOID_LATE } else { AVOID_FAILED };
                // The copy has an entry of its own, in case the datanode still serves its other regions.
                self.avoid(datanode, period, now);
                self.avoid(copy, period, now);
            }
        }
    }

    /// Returns how long a read waits for one copy before it also tries the next. The delay follows the
    /// response time, so that reads that are always slow are not all sent twice.
    pub(crate) fn hedge_delay(&self) -> Duration {
        MIN_HEDGE_DELAY.max(self.mean * 3 / 2 + self.deviation * 4)
    }

    fn avoid(&mut self, subject: Subject, period: Duration, now: Instant) {
        if self.avoided.len() >= MAX_AVOIDED {
            self.evict(now);
        }
        let avoided = self.avoided.entry(subject).or_insert(Avoidance { until: now, period });
        avoided.period = avoided.period.max(period);
        avoided.until = now + avoided.period;
    }

    /// Frees at least half of the entries, so that the next inserts need no scan. Expired entries go first, and
    /// datanodes last. A lost entry costs one more failed attempt.
    fn evict(&mut self, now: Instant) {
        self.avoided.retain(|_, avoided| avoided.until > now);
        if self.avoided.len() > MAX_AVOIDED / 2 {
            self.avoided.retain(|subject, _| matches!(subject, Subject::Datanode(_)));
        }
        if self.avoided.len() > MAX_AVOIDED / 2 {
            self.avoided.clear();
        }
    }
}

fn subjects(copy: CopyId) -> [Subject; 2] {
    [Subject::Datanode(copy.node), Subject::Copy(copy)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_avoided_copies_are_bounded_and_a_broken_datanode_outlasts_them() {
        let (mut health, now) = (CopyHealth::default(), Instant::now());
        health.record(CopyId { region: 0, node: 1 }, Outcome::Broken, now);
        for region in 0..10_000 {
            health.record(CopyId { region, node: 2 }, Outcome::Refused, now);
            assert!(health.avoided.len() <= MAX_AVOIDED);
        }
        assert!(health.avoided.contains_key(&Subject::Datanode(1)));
        for node in 0..10_000 {
            health.record(CopyId { region: 1, node }, Outcome::Broken, now);
            assert!(health.avoided.len() <= MAX_AVOIDED);
        }
    }

    #[test]
    fn one_slow_response_barely_raises_the_hedge_delay() {
        let (mut health, now, copy) = (CopyHealth::default(), Instant::now(), CopyId { region: 1, node: 1 });
        health.record(copy, Outcome::Served(Duration::from_secs(10)), now);
        assert!(health.hedge_delay() < 3 * MIN_HEDGE_DELAY, "{:?}", health.hedge_delay());
    }
}
