//! Decides which datanodes take part in a plan, and how many migrations each may start.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_core::balance::Participation;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::placement::{Candidate, Exclusion};
use metasrv_core::sharding::{Membership, SchedulingPause};
use metasrv_core::time::BootTime;

use crate::schedulers::scheduler::ClusterView;
use metasrv_leader::{Node, Standing};

/// Number of rounds after a datanode's start in which filling it by load costs no budget: 30 minutes.
const NEW_NODE_ROUNDS: u32 = 60;

/// The reason why a datanode gets no regions from the planner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Absence {
    /// A placement rule excludes the datanode.
    Excluded(Exclusion),
    /// The datanode is not connected, or is shutting down.
    Disconnected,
    /// A storage check or a probe has failed, or writes are stuck.
    Failing,
    /// The datanode is a worker that must first succeed with one region.
    OnTrial,
    /// The datanode's program does not support instructions.
    NoInstructions,
    /// The datanode's balance delay ends at this time.
    Delayed(BootTime),
    /// The brake or a failover pauses the datanode's pool.
    Paused(SchedulingPause),
}

impl Absence {
    /// Returns a human-readable reason. Remaining times are relative to `now`.
    pub fn describe(self, now: BootTime) -> String {
        match self {
            Absence::Excluded(exclusion) => exclusion.to_string(),
            Absence::Disconnected => "the datanode is disconnected or shutting down".to_owned(),
            Absence::Failing => {
                "the datanode has failed a storage check or a port probe, or its writes are stuck".to_owned()
            }
            Absence::Paused(pause) => format!("on the datanode's storage, {}", pause.describe(now)),
            Absence::OnTrial => "the worker has not shown yet that its calls succeed".to_owned(),
            Absence::NoInstructions => "the datanode does not support instructions".to_owned(),
            Absence::Delayed(until) => {
                format!(
                    "the datanode started or was lost recently, and takes part in balancing in {}",
                    format_duration(until.since(now))
                )
            }
        }
    }
}

/// The parts of [`Members`] that a plan by count depends on, with the sum of the datanodes' route revisions.
#[derive(PartialEq)]
pub struct Summary(BTreeMap<NodeId, Absence>, u64);

/// The datanodes of one cluster, as members of one plan.
#[derive(Default)]
pub struct Members {
    pub by_node: BTreeMap<NodeId, Membership>,
    /// The datanodes that receive no regions.
    pub absent: BTreeMap<NodeId, Absence>,
    /// Number of migrations that may still start in the cluster.
    pub max_moves: usize,
    /// The earliest end of a datanode's balance delay.
    pub next_ready_at: BootTime,
    route_revisions: u64,
}

impl Members {
    /// Reads the state of a cluster's datanodes. An operator's request does not wait for the balance delay.
    pub fn collect(view: &ClusterView, id: ClusterId, is_requested: bool, now: BootTime) -> Members {
        let mut members = Members { next_ready_at: BootTime::MAX, ..Members::default() };
        let Some(cluster) = view.clusters.get(&id) else { return members };
        members.max_moves = (view.limits.migrations / 2).saturating_sub(cluster.running_migrations);
        let new_for: Duration = view.timing.round.saturating_mul(NEW_NODE_ROUNDS);
        for candidate in &cluster.candidates {
            let Some(node) = view.leader.nodes().get(&NodeKey::datanode(id, candidate.node)) else {
                continue;
            };
            let paused = cluster.paused_pools.get(&node.pool(node.key())).copied().map(Absence::Paused);
            let standstill = (!is_requested).then(|| standstill(view, &node, now).or(paused)).flatten();
            let running = cluster.migrations.get(&candidate.node).copied().unwrap_or(0);
            let mut member = Membership::DEFAULT.clone();
            member.takes_part =
                standstill.is_none() && Participation::from_candidate(candidate) != Participation::None;
            member.host.clone_from(&candidate.host);
            member.regions = expected_regions(candidate);
            member.max_regions = candidate.max_regions;
            member.slots = (view.limits.migrations_per_node / 2).saturating_sub(running);
            member.is_new = node.history.uptime().started_at().is_some_and(|at| now.since(at) < new_for);
            member.former_regions = node.history.former_regions();
            member.remembered_regions = node.health.remembered_regions().to_vec();
            member.has_bucket = node.storage.info().is_bucket;
            members.by_node.insert(candidate.node, member);
            if let Some(Absence::Delayed(until)) = standstill {
                members.next_ready_at = members.next_ready_at.min(until);
            }
            let absence = candidate.exclusion(None).map(Absence::Excluded).or(standstill);
            members.absent.extend(absence.map(|absence| (candidate.node, absence)));
            members.route_revisions = members.route_revisions.wrapping_add(node.regions.revision());
        }
        members
    }

    /// Returns whether the datanode may receive regions.
    pub fn receives(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node) && !self.absent.contains_key(&node)
    }

    /// Counts a migration that is about to start against the limits.
    pub fn start_move(&mut self, from: NodeId, to: NodeId) {
        self.max_moves = self.max_moves.saturating_sub(1);
        for node in [from, to] {
            self.by_node.entry(node).and_modify(|member| member.slots = member.slots.saturating_sub(1));
        }
    }

    /// Returns a value that differs whenever the members or their routes do.
    pub fn summary(&self) -> Summary {
        Summary(self.absent.clone(), self.route_revisions)
    }
}

fn expected_regions(candidate: &Candidate) -> usize {
    candidate.regions.saturating_add(candidate.incoming).saturating_sub(candidate.outgoing)
}

/// Returns the reason why a datanode neither gives nor receives regions automatically, if there is one.
fn standstill(view: &ClusterView, node: &Node, now: BootTime) -> Option<Absence> {
    let ready_at = node.history.uptime().ready_at(view.timing.delay);
    if node.process.is_leaving() || view.leader.nodes().contact(node, now) != Contact::Heard {
        Some(Absence::Disconnected)
    } else if node.process.current().is_none_or(|process| process.nonce == 0) {
        Some(Absence::NoInstructions)
    } else if node.health.vitals().is_failing() || node.stuck_regions() > 0 {
        Some(Absence::Failing)
    } else if node.health.standing() == Some(&Standing::OnTrial) {
        Some(Absence::OnTrial)
    } else {
        (now < ready_at).then_some(Absence::Delayed(ready_at))
    }
}
