//! The phase that checks I27: replicas that fall behind their heartbeats blame no datanode, keep their leader, and
//! lengthen the leases.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;

use super::healing::KEPT_INVARIANTS;
use super::{Broken, LOOK, Run, broken};
use crate::fault::Action;
use crate::invariant::{i13_converges, routes};
use crate::replica::METRICS;
use crate::world::{World, nanos};

const NAME: &str = "I27 overload";

/// Length of an overload. The lag grows to a third of it, which exceeds every lease.
const LENGTH: Duration = Duration::from_secs(30);

/// Time limit for the recovery. It covers the end of shedding, and the longest lease.
const RECOVERY: Duration = Duration::from_secs(45);

/// The shortest lease that a leader can lengthen before it expires.
const LENGTHENED_LEASE: Duration = Duration::from_secs(5);

/// The replicas that fall behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Slow {
    /// All of them, while a datanode is killed.
    All,
    /// Only the first leader.
    FirstLeader,
    /// Whichever replica leads.
    EachLeader,
}

impl Run {
    /// Runs one scenario after a time of `calm`. Four consecutive numbers give all of them.
    pub(super) fn overload(&mut self, number: u64, calm: Duration) -> Result<(), Broken> {
        self.world.retire("op");
        self.invariants.retain(|it| KEPT_INVARIANTS.iter().any(|kept| it.name().starts_with(kept)));
        self.run_until(self.world.now + nanos(calm))?;
        let Some(&slow) = [Slow::All, Slow::FirstLeader, Slow::EachLeader].get((number % 4) as usize) else {
            return self.outlast_overload(number / 4 % 2 == 1);
        };
        self.world.trace.say("sim", &format!("overload of {slow:?}"));
        let (Some((first, first_term)), Some(first_metrics)) = (self.world.leader(), leading_metrics())
        else {
            return Err(broken(NAME, "nobody leads".to_owned()));
        };
        let (began, mut delayed) =
            (self.world.now, if slow == Slow::All { self.world.replicas() } else { vec![first] });
        delayed.iter().for_each(|host| self.world.act(&Action::DelayHeartbeats(host.clone(), LENGTH)));
        let victim =
            routes(&self.world).first().map(|(_, route)| route.node_id).filter(|_| slow == Slow::All);
        if let Some(host) = victim.map(|node| format!("d{node}")) {
            self.run_until(began + nanos(LENGTH / 3))?;
            self.world.disturbed.insert(host.clone(), u64::MAX / 2);
            self.world.act(&Action::Darken(host));
        }
        let mut changes = 0;
        while self.world.now < began + nanos(LENGTH) {
            self.run_until(self.world.now + LOOK / 5)?;
            let Some((leader, term)) = self.world.leader().filter(|(_, term)| *term > 0) else { continue };
            changes = term - first_term;
            if slow == Slow::EachLeader && !delayed.contains(&leader) {
                let left = Duration::from_nanos((began + nanos(LENGTH)).saturating_sub(self.world.now));
                self.world.act(&Action::DelayHeartbeats(leader.clone(), left));
                delayed.push(leader);
            }
            check(&first_metrics, changes, u64::from(slow != Slow::All))
                .map_err(|what| broken(NAME, what))?;
        }
        if slow == Slow::FirstLeader && changes == 0 {
            return Err(broken(NAME, "a starved leader has stayed beside an idle standby".to_owned()));
        }
        self.require_failover(victim)
    }

    /// Overloads all replicas for two leases, which no lease may notice. Then cuts off a datanode that writes on under its
    /// long lease, so that I1 checks the wait of the leader, or of its successor.
    fn outlast_overload(&mut self, kills_leader: bool) -> Result<(), Broken> {
        let (lease, replicas) = (self.world.settings.timing.region_lease, self.world.replicas());
        let end = self.world.now + nanos(lease * 2);
        self.world.trace.say("sim", "a short overload");
        self.require(NAME, RECOVERY, i13_converges::region_without_writer)?;
        replicas.iter().for_each(|host| self.world.act(&Action::DelayHeartbeats(host.clone(), lease * 2)));
        while self.world.now < end {
            self.run_until(self.world.now + LOOK / 5)?;
            let missing =
                i13_converges::region_without_writer(&self.world).filter(|_| lease >= LENGTHENED_LEASE);
            missing.map_or(Ok(()), |what| Err(broken(NAME, what)))?;
        }
        let victim = routes(&self.world).first().map(|(_, route)| route.node_id);
        if let Some(host) = victim.map(|node| format!("d{node}")) {
            self.world.disturbed.insert(host.clone(), u64::MAX / 2);
            replicas.into_iter().for_each(|replica| self.world.act(&Action::Cut(host.clone(), replica)));
        }
        if let Some((leader, _)) = self.world.leader().filter(|_| kills_leader) {
            self.world.act(&Action::Kill(leader));
        }
        self.require_failover(victim)
    }

    /// Waits until `victim` has no region, and every region has a writer.
    fn require_failover(&mut self, victim: Option<u64>) -> Result<(), Broken> {
        self.require(NAME, RECOVERY, |world: &World| {
            let stayed = routes(world).into_iter().find(|(_, route)| Some(route.node_id) == victim);
            let stayed = stayed.map(|(region, _)| format!("region {region} is still on the absent datanode"));
            stayed.or_else(|| i13_converges::region_without_writer(world))
        })
    }
}

/// Checks the state during an overload. `first` are the metrics of the replica that led when it began.
fn check(first: &Metrics, changes: u64, allowed_changes: u64) -> Result<(), String> {
    let lost = leading_metrics().map_or(0, |it| it.nodes.with_label_values(&["lost"]).get());
    if lost > 0 {
        Err(format!("a leader that is behind has declared {lost} datanodes lost"))
    } else if changes > allowed_changes {
        Err(format!("the overload has caused {changes} changes of leader"))
    } else if first.lags.is_shedding() && first.mirror_revision.get() > 0 {
        Err("the former leader has listed the store during the overload".to_owned())
    } else {
        Ok(())
    }
}

/// Returns the metrics of the replica that leads the highest term.
fn leading_metrics() -> Option<Arc<Metrics>> {
    METRICS.with_borrow(|all| {
        all.iter().filter(|it| it.leader.get() == 1).max_by_key(|it| it.term.get()).cloned()
    })
}
