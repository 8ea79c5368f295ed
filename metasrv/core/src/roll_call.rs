//! Decides for how long a new leader holds back leases, because the store may have been rolled back.
//!
//! A store that was rolled back looks like any other, but datanodes may hold leases under routes that it has lost. While a
//! pool is held, the leader renews only leases that are still valid, because no other process can have the same keys.
//! A storage that fences is held only until the leader has fenced its lost regions.
//!
//! | the new leader | [`Doubt`] | a pool is held |
//! | --- | --- | --- |
//! | has just heard its predecessor, or is the first | `None` | never |
//! | has not | `Cold` | until the roll call, or the longest lease |
//! | has proof of a rollback, or follows a restore or a leader that was still holding | `RolledBack` | for the longest lease |
//!
//! In the *roll call*, each recorded process that returns is a *witness*: it would show a [stamp](crate::stamp) of a lost
//! change. A pool is released once it has more witnesses than absent processes. The leader first listens for one heartbeat
//! interval, so that a process that the store does not record can return too.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::guard::Rule;
use crate::id::{Incarnation, NodeKey};
use crate::older_leases::unrecorded_wait;
use crate::timing::MAX_LEASE;

/// How far a leader trusts the store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Doubt {
    /// The store has all changes of the earlier terms.
    None,
    /// The leader has not watched the end of the previous term.
    Cold,
    /// The store has lost changes, or no witness can rule that out.
    RolledBack,
}

impl Doubt {
    /// Returns the doubt of a leader that has no proof of a rollback. `silence` is the time since it last heard a leader.
    pub fn after(silence: Option<Duration>, election_ttl: Duration) -> Doubt {
        // A failover takes up to one TTL. Restoring etcd takes longer than the rest.
        let is_warm = silence.is_some_and(|silence| silence <= election_ttl.saturating_mul(2));
        if is_warm || !Rule::ColdLeaderHolds.is_enabled() { Doubt::None } else { Doubt::Cold }
    }
}

/// The hold of one term. `P` identifies a pool. Each `elapsed` counts from the start of the term.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RollCall<P> {
    doubt: Doubt,
    /// The time after which every lease of an earlier term has expired.
    wait: Duration,
    /// The time before which no pool is released.
    grace: Duration,
    absent: BTreeMap<NodeKey, (Incarnation, P)>,
    pools: BTreeMap<P, Attendance>,
    has_witness: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Attendance {
    witnesses: usize,
    absent: usize,
    fences: bool,
}

impl Attendance {
    fn suffices(&self) -> bool {
        self.absent == 0 || self.witnesses > self.absent || !Rule::RollCallIsComplete.is_enabled()
    }
}

impl<P: Ord + Clone> RollCall<P> {
    /// Begins a hold that lasts for at most `wait`, and for at least `grace` if there is a doubt.
    pub fn new(doubt: Doubt, wait: Duration, grace: Duration) -> RollCall<P> {
        RollCall { doubt, wait, grace, absent: BTreeMap::new(), pools: BTreeMap::new(), has_witness: false }
    }

    /// Returns how far the leader trusts the store.
    pub fn doubt(&self) -> Doubt {
        self.doubt
    }

    /// Returns the time after which every lease of an earlier term has expired.
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Returns the recorded datanodes of a pool that have not returned.
    pub fn absentees(&self, pool: &P) -> impl Iterator<Item = NodeKey> {
        self.absent.iter().filter(move |(_, (_, own))| own == pool).map(|(node, _)| *node)
    }

    /// Returns whether the recorded process of a datanode has not returned, and its pool is held.
    pub fn awaits(&self, node: &NodeKey, elapsed: Duration) -> bool {
        self.absent.get(node).is_some_and(|(_, pool)| self.holds(pool, elapsed))
    }

    /// Adds a process that the store records as running.
    pub fn expect(&mut self, node: NodeKey, process: Incarnation, pool: P) {
        self.pools.entry(pool.clone()).or_default().absent += 1;
        self.absent.insert(node, (process, pool));
    }

    /// Counts a process as a witness, if it is the recorded one. Judge its stamp first.
    pub fn record_return(&mut self, node: NodeKey, process: Incarnation) {
        let recorded = self.absent.get(&node).map(|(recorded, _)| *recorded);
        let process = recorded.filter(|_| !Rule::WitnessIsRecorded.is_enabled()).unwrap_or(process);
        if let Some(pool) = self.strike_off(node, process) {
            pool.witnesses += 1;
            self.has_witness = true;
        }
    }

    /// Stops waiting for a process that has exited. Such a process holds no lease, but is no witness either.
    pub fn record_exit(&mut self, node: NodeKey, process: Incarnation) {
        self.strike_off(node, process);
    }

    fn strike_off(&mut self, node: NodeKey, process: Incarnation) -> Option<&mut Attendance> {
        self.absent.get(&node).filter(|(recorded, _)| *recorded == process)?;
        let pool = self.pools.get_mut(&self.absent.remove(&node)?.1)?;
        pool.absent -= 1;
        Some(pool)
    }

    /// Stops waiting for the processes of a pool whose storage fences.
    pub fn record_fencing(&mut self, pool: P) {
        self.pools.entry(pool).or_default().fences = true;
    }

    /// Returns whether a datanode has declared that the pool's storage fences.
    pub fn fences(&self, pool: &P) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.fences)
    }

    /// Holds all pools until the longest lease has expired, also those that were released.
    pub fn record_rollback(&mut self) {
        self.doubt = Doubt::RolledBack;
    }

    /// Makes the hold cover the leases of a leader that needs this `wait`.
    pub fn cover(&mut self, wait: Duration) {
        if Rule::HoldCoversOtherSettings.is_enabled() {
            self.wait = self.wait.max(wait.min(unrecorded_wait(MAX_LEASE, MAX_LEASE)));
        }
    }

    /// Returns whether a pool gets only the leases that are still valid.
    pub fn holds(&self, pool: &P, elapsed: Duration) -> bool {
        self.holds_if(elapsed, || self.pools.get(pool).is_some_and(|pool| !pool.suffices()))
    }

    /// Returns whether any pool is held, apart from those that fence.
    pub fn is_open(&self, elapsed: Duration) -> bool {
        self.holds_if(elapsed, || self.pools.values().any(|pool| !pool.fences && !pool.suffices()))
    }

    fn holds_if(&self, elapsed: Duration, lacks_witnesses: impl FnOnce() -> bool) -> bool {
        let is_listening = elapsed < self.grace && Rule::RollCallListens.is_enabled();
        elapsed < self.wait
            && match self.doubt {
                Doubt::None => false,
                Doubt::Cold => is_listening || !self.has_witness || lacks_witnesses(),
                Doubt::RolledBack => true,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{ClusterId, NodeId};

    const PROCESS: Incarnation = Incarnation { epoch: 1, nonce: 1 };
    const GRACE: Duration = Duration::from_secs(1);
    const WAIT: Duration = Duration::from_secs(25);

    fn node(id: u64) -> NodeKey {
        NodeKey::datanode(ClusterId(0), NodeId(id))
    }

    fn cold(nodes: u64) -> RollCall<&'static str> {
        let mut roll = RollCall::new(Doubt::Cold, WAIT, GRACE);
        (0..nodes).for_each(|id| roll.expect(node(id), PROCESS, "pool"));
        roll
    }

    #[test]
    fn a_pool_is_released_once_its_witnesses_outnumber_its_absentees() {
        for (witnesses, exited, absent) in (0..64).map(|case| (case / 16, case / 4 % 4, case % 4)) {
            let mut roll = cold(witnesses + exited + absent);
            (0..witnesses).for_each(|id| roll.record_return(node(id), PROCESS));
            (witnesses..witnesses + exited).for_each(|id| roll.record_exit(node(id), PROCESS));
            assert_eq!(roll.holds(&"pool", GRACE), witnesses <= absent, "{roll:?}");
            assert_eq!(roll.is_open(GRACE), witnesses <= absent);
            assert_eq!(roll.holds(&"new", GRACE), witnesses == 0);
            assert!(roll.holds(&"pool", GRACE / 2) && !roll.holds(&"pool", WAIT));
        }
    }

    #[test]
    fn a_restarted_process_is_no_witness_and_none_counts_twice() {
        let mut roll = cold(3);
        roll.record_return(node(0), Incarnation { epoch: 2, nonce: 2 });
        roll.record_return(node(1), PROCESS);
        roll.record_return(node(1), PROCESS);
        assert!(roll.holds(&"pool", GRACE));
    }

    #[test]
    fn proof_of_a_rollback_holds_a_released_pool_for_the_longest_known_lease() {
        let mut roll = cold(1);
        roll.record_return(node(0), PROCESS);
        roll.record_rollback();
        roll.cover(2 * WAIT);
        assert!(roll.holds(&"pool", WAIT) && !roll.is_open(2 * WAIT));
    }
}
