//! I13, first part: a leader that answers no heartbeats stops renewing its election lease if another replica
//! is waiting to lead (the rule `RenewalIsEarned`). `i13_converges.rs` has the second part.
//!
//! The fault `leader-holds-heartbeats` also blocks the leader's probes of itself, but leaves its election
//! task running. The check fails if etcd sees a renewal after that fault has lasted for one election TTL plus
//! `PATIENCE`, with another candidate waiting throughout. It watches renewals and not the election key,
//! because the time at which the key disappears depends on etcd.

use super::{Invariant, Moment};

/// Time in addition to one election TTL for which a silent leader may keep renewing, in nanoseconds. A
/// successful self-probe stays valid for a fifth of the TTL, and the leader's view of the other candidates
/// can lag.
const PATIENCE: u64 = 1_500_000_000;

/// Checks the part of I13 that makes a leader give way if it answers no heartbeats.
#[derive(Default)]
pub struct Answers {
    /// The name and term of a leader that answers no heartbeats while another candidate waits, and the true
    /// time at which this began.
    silent: Option<(String, u64, u64)>,
    /// The time of the last renewal of the leader's election lease, by etcd's clock.
    renewed_at: Option<u64>,
}

impl Invariant for Answers {
    fn name(&self) -> &'static str {
        "I13 a leader answers"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let world = moment.world;
        let silent = world.held().and_then(|host| {
            let (leader, term) = world.leader()?;
            (leader == host && term > 0 && world.etcd.candidates() > 1).then_some((leader, term))
        });
        let Some((leader, term)) = silent else {
            self.silent = None;
            return Ok(());
        };
        let since = match &self.silent {
            Some((known, of, since)) if *known == leader && *of == term => *since,
            _ => world.now,
        };
        let ttl = u64::try_from(world.settings.timing.election_ttl.as_nanos()).unwrap_or(0);
        let until = since + ttl + PATIENCE;
        self.silent = Some((leader.clone(), term, since));
        let before = std::mem::replace(&mut self.renewed_at, world.etcd.renewed_at());
        if world.now > until && self.renewed_at > before {
            return Err(format!(
                "{leader} has answered no heartbeat for {} ms, and renews its lease though others could lead",
                (world.now - since) / 1_000_000
            ));
        }
        Ok(())
    }
}
