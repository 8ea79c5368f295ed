//! The [pools](metasrv_core::pool) that have a member in trouble, each with its failover brake and the standing of those
//! members. All other datanodes are alive, or have no regions to lose.

use std::collections::BTreeMap;

use metasrv_core::failover_brake::FleetHealth;
use metasrv_core::id::{NodeId, NodeKey};
use metasrv_core::pool::{Census, Pool as Brake, PoolKey};
use metasrv_core::time::BootTime;

/// The way in which a datanode is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// The datanode holds regions and is declared lost, but its process is not proven to have exited.
    Silent,
    /// The datanode holds regions, and its recorded process has exited.
    Exited,
    /// The datanode is down and holds no regions. Its node id is automatic, so it never returns.
    Departed,
}

/// The standing of a member that is not simply alive.
#[derive(Clone, Copy)]
struct Member {
    loss: Option<Loss>,
    /// Whether the datanode is not suspect yet, but its stream has ended or its heartbeat is overdue.
    is_doubted: bool,
    /// Whether no other datanode can take this datanode's regions.
    is_stranded: bool,
}

impl Member {
    fn is_lost(&self) -> bool {
        matches!(self.loss, Some(Loss::Silent | Loss::Exited))
    }
}

#[derive(Default)]
struct Pool {
    /// Present while a member with regions is silent or doubted, or the brake is engaged.
    brake: Option<Brake>,
    members: BTreeMap<NodeId, Member>,
}

/// The result of the latest count of the datanodes.
#[derive(Default)]
pub struct Pools {
    pools: BTreeMap<PoolKey, Pool>,
    /// Number of live datanodes in all pools.
    live: usize,
}

impl Pools {
    /// Replaces the standing of all datanodes. `troubled` has the pool, the id, the loss and the doubt of each one that
    /// is gone or doubted. A datanode stays stranded for as long as it stays lost.
    pub fn recount(&mut self, live: usize, troubled: Vec<(PoolKey, NodeId, Option<Loss>, bool)>) {
        let earlier = std::mem::replace(self, Pools { pools: BTreeMap::new(), live }).pools;
        for (key, id, loss, is_doubted) in troubled {
            let was_stranded =
                earlier.get(&key).and_then(|it| it.members.get(&id)).is_some_and(|it| it.is_stranded);
            let mut member = Member { loss, is_doubted, is_stranded: false };
            member.is_stranded = was_stranded && member.is_lost();
            self.pools.entry(key).or_default().members.insert(id, member);
        }
        for (key, pool) in earlier.into_iter().filter(|(_, pool)| pool.brake.is_some()) {
            self.pools.entry(key).or_default().brake = pool.brake;
        }
    }

    /// Passes its census to the brake of each listed pool, and drops the brakes of all others.
    pub fn observe(&mut self, censuses: BTreeMap<PoolKey, Census>, now: BootTime) {
        self.pools.retain(|key, pool| {
            pool.brake.take_if(|_| !censuses.contains_key(key));
            pool.brake.is_some() || !pool.members.is_empty()
        });
        for (key, census) in censuses {
            let Pool { brake, members } = self.pools.entry(key).or_default();
            let has_lost_member = members.values().any(|member| member.loss == Some(Loss::Silent));
            brake.get_or_insert_default().observe(census, has_lost_member, now);
        }
    }

    /// Records whether a plan has found no target for any region of a datanode. Only a lost datanode can be stranded.
    pub fn record_plan(&mut self, pool: &PoolKey, node: NodeId, has_no_target: bool) {
        if let Some(member) = self.pools.get_mut(pool).and_then(|pool| pool.members.get_mut(&node)) {
            member.is_stranded = has_no_target && member.is_lost();
        }
    }

    /// Returns the datanodes that are gone for good, once for each count.
    pub fn take_departed(&mut self) -> Vec<NodeKey> {
        let mut departed = Vec::new();
        for (key, pool) in &mut self.pools {
            for (id, member) in &mut pool.members {
                let loss = member.loss.take_if(|loss| *loss == Loss::Departed);
                departed.extend(loss.map(|_| NodeKey::datanode(key.cluster(), *id)));
            }
        }
        departed
    }

    /// Returns whether a datanode has regions, and is silent or has exited.
    pub fn is_lost(&self, pool: &PoolKey, node: NodeId) -> bool {
        self.pools.get(pool).and_then(|pool| pool.members.get(&node)).is_some_and(Member::is_lost)
    }

    /// Returns the datanodes that have regions, and are silent or have exited.
    pub fn lost(&self) -> impl Iterator<Item = NodeKey> {
        self.select(Member::is_lost).map(|(_, node)| node)
    }

    /// Returns the pool of each lost datanode whose regions some other datanode can take.
    pub fn failing_over(&self) -> impl Iterator<Item = &PoolKey> {
        self.select(|member| member.is_lost() && !member.is_stranded).map(|(pool, _)| pool)
    }

    /// Returns the lost datanodes without a proven exit, each with its pool.
    pub fn silent(&self) -> impl Iterator<Item = (&PoolKey, NodeKey)> {
        self.select(|member| member.loss == Some(Loss::Silent))
    }

    /// Returns the datanodes that may have failed a moment ago.
    pub fn doubted(&self) -> impl Iterator<Item = NodeKey> {
        self.select(|member| member.is_doubted).map(|(_, node)| node)
    }

    fn select(&self, is_wanted: fn(&Member) -> bool) -> impl Iterator<Item = (&PoolKey, NodeKey)> {
        self.pools.iter().flat_map(move |(key, pool)| {
            let wanted = pool.members.iter().filter(move |(_, member)| is_wanted(member));
            wanted.map(move |(id, _)| (key, NodeKey::datanode(key.cluster(), *id)))
        })
    }

    /// Returns the brake of a pool, unless it is at rest.
    pub fn brake(&self, pool: &PoolKey) -> Option<&Brake> {
        self.pools.get(pool)?.brake.as_ref()
    }

    /// Returns all brakes that are not at rest.
    pub fn brakes(&self) -> impl Iterator<Item = (&PoolKey, &Brake)> {
        self.pools.iter().filter_map(|(key, pool)| Some((key, pool.brake.as_ref()?)))
    }

    /// Returns the counts of a pool. Those of the whole fleet stand for a pool without silent members.
    pub fn counts(&self, pool: Option<&PoolKey>) -> FleetHealth {
        pool.and_then(|key| self.brake(key))
            .map_or(FleetHealth { nodes: self.live, silent: 0 }, Brake::counts)
    }

    /// Returns the pool with the most silent members among the wanted ones. Pools whose brake is engaged come first.
    pub fn worst(&self, is_wanted: impl Fn(&PoolKey) -> bool) -> Option<&PoolKey> {
        let ranked = self.brakes().map(|(key, brake)| ((brake.is_engaged(), brake.counts().silent), key));
        ranked.filter(|(rank, key)| *rank > (false, 0) && is_wanted(key)).max().map(|(_, key)| key)
    }
}
