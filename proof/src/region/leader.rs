//! The leader's state, and its calls to the core to grant leases, register processes and move the region.
//!
//! This is a minimal copy of the production code that connects those decisions: `registrar.rs` (registration of
//! processes) and `leases.rs` (heartbeat responses) in `metasrv/leader/src`, and `metasrv/control/src/failover.rs`
//! (failover).

use std::collections::BTreeMap;

use metasrv_core_proof::detector::Health;
use metasrv_core_proof::failover::{AssignedRegion, ExitProof, LostNode, Proof, Situation, Tenure, plan};
use metasrv_core_proof::failover_brake::BrakeDecision;
use metasrv_core_proof::grant::{Reported, decide};
use metasrv_core_proof::id::{Epoch, Incarnation, NodeId, RegionId, Term};
use metasrv_core_proof::incarnation::{AdmissionStatus, Holder, Holds};
use metasrv_core_proof::lease::{LeadershipLease, Renewal};
use metasrv_core_proof::older_leases::takeover_wait;
use metasrv_core_proof::placement::Candidate;
use metasrv_core_proof::region_map::RegionMap;
use metasrv_core_proof::timing::leadership;

use super::Region;
use super::process::{self, Says, incarnation};
use super::world::{Change, Fate, Flight, Route, Store};
use crate::clock::{NOW, Rate, Units, after, ago, left, timing, units};
use crate::slip::Slip;

/// Cap on the age of a lease grant. It equals the wait for a lease to expire, so older grants no longer matter.
const OLDEST: Units = 9;

/// The id of the model's only region.
const REGION: RegionId = RegionId(1);

/// The state that a replica has only while it is the leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// The leader's term.
    pub term: u8,
    /// Time until the leadership deadline.
    until: Units,
    /// Whether the leader has stopped granting leases in order to resign.
    pub closing: bool,
    /// Time until all leases granted in earlier terms have expired.
    settles_in: Units,
    /// The leader's view of the route, which may be behind etcd.
    pub route: Route,
    /// Time since this leader last granted a lease under the current route.
    granted: Option<Units>,
    /// Whether the leader has stopped renewing the region's lease and sending orders to open the region.
    pub withheld: bool,
    /// The leader's view of each datanode.
    pub nodes: [Node; 2],
}

/// The leader's view of one datanode.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Node {
    /// The core's record of the registered process, the only one that may get leases.
    pub holder: Holder,
    /// A process whose exit the datanode's supervisor has reported.
    pub certificate: Option<u8>,
    /// A process that confirmed that it stopped writing, and the epoch in its confirmation.
    pub stopped: Option<(u8, u8)>,
    /// Whether a process is being registered. Meanwhile, the datanode gets no leases.
    pub recording: bool,
}

impl Leader {
    /// Creates the leader of the next term from the contents of etcd.
    pub fn begin(store: &Store) -> Leader {
        let last = store.term;
        let wait = takeover_wait(&store.term_records(), Term(u64::from(last)), &timing());
        Leader {
            term: last.saturating_add(1),
            until: left(LeadershipLease::new(NOW, timing().election_ttl).until()),
            closing: false,
            settles_in: left(NOW + wait),
            route: store.route,
            granted: None,
            withheld: false,
            nodes: store.recorded.map(Region::inherited),
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self, rate: Rate) {
        let passed = rate.tick();
        self.until = self.until.saturating_sub(passed);
        self.settles_in = self.settles_in.saturating_sub(passed);
        self.granted = self.granted.map(|age| age.saturating_add(passed).min(OLDEST));
        for node in &mut self.nodes {
            node.holder = node.holder.aged(units(passed), ago(OLDEST));
        }
    }

    /// Returns whether the leader may act: its deadline has not passed, and it is not resigning.
    pub fn leads(&self) -> bool {
        self.lease().is_some_and(|lease| lease.holds(NOW)) && !self.closing
    }

    /// Ends the leadership at once.
    pub fn end(&mut self) {
        self.until = 0;
    }

    /// Returns whether the leadership has ended.
    pub fn has_ended(&self) -> bool {
        self.until == 0
    }

    /// Returns whether all leases granted in earlier terms have expired.
    pub fn is_settled(&self) -> bool {
        self.settles_in == 0
    }

    /// Extends the leadership deadline, as after a keep-alive and a read of the election key that both succeed now.
    pub fn renew(&mut self) {
        let Some(lease) = self.lease() else { return };
        self.until = match lease.renew(NOW, timing().election_ttl, NOW) {
            Renewal::Until(until) => left(until),
            Renewal::TooLate => 0,
        };
    }

    /// Handles a heartbeat of `process`. Returns the response, and the change that starts to register the process, if
    /// any.
    pub fn hear(
        &mut self,
        process: u8,
        node: u8,
        epoch: u8,
        slip: Option<Slip>,
    ) -> (Option<Says>, Option<Change>) {
        let old_leases_expired_at = after(self.settles_in);
        let route = self.route;
        let Some(entry) = self.nodes.get_mut(usize::from(node)) else { return (None, None) };
        let holds = if route.node == node { Holds::Regions } else { Holds::Nothing };
        match entry.holder.offer(
            incarnation(process),
            holds,
            old_leases_expired_at,
            timing().grant_wait(),
            NOW,
        ) {
            AdmissionStatus::Current => (self.grant(process, node, epoch, slip), None),
            AdmissionStatus::Admissible if !entry.recording => {
                entry.recording = true;
                (None, Some(self.admit(process, node, slip)))
            }
            AdmissionStatus::Stale(_) if slip == Some(Slip::GrantsWhileRecording) => {
                (self.grant(process, node, epoch, slip), None)
            }
            AdmissionStatus::Admissible | AdmissionStatus::Waits(_) | AdmissionStatus::Stale(_) => {
                (None, None)
            }
        }
    }

    /// Returns the first change that registers `process`. If it replaces the region's writer, the epoch is raised
    /// first.
    fn admit(&self, process: u8, node: u8, slip: Option<Slip>) -> Change {
        let has_predecessor = self.recorded(node).is_some();
        if has_predecessor && self.route.node == node && slip != Some(Slip::SuccessorKeepsEpoch) {
            self.change_route(node, self.route.epoch.saturating_add(1), Some(process))
        } else {
            self.record(process, node)
        }
    }

    /// Returns the change that makes `process` the registered process of `node`.
    pub fn record(&self, process: u8, node: u8) -> Change {
        Change::Record { node, process, before: self.recorded(node) }
    }

    /// Returns the core's response to a heartbeat of the registered process, or `None` while the region is withheld.
    fn grant(&mut self, process: u8, node: u8, epoch: u8, slip: Option<Slip>) -> Option<Says> {
        let entry = self.nodes.get_mut(usize::from(node))?;
        let may = entry.holder.may_be_granted(incarnation(process)) && !entry.recording;
        if !may && slip != Some(Slip::GrantsWhileRecording) {
            return None;
        }
        let routes: RegionMap<Route> =
            (self.route.node == node).then_some((REGION, self.route)).into_iter().collect();
        let reported = (epoch > 0).then(|| Reported { region: REGION, epoch: core_epoch(epoch) });
        let decision = decide(&routes, |route| core_epoch(route.epoch), reported.into_iter().collect());
        if self.withheld && slip != Some(Slip::GrantsWhileMoving) {
            return None;
        }
        if let Some(renewed) = decision.renew.first() {
            self.granted = Some(0);
            entry.holder.granted(NOW);
            return Some(Says::Renewed(model_epoch(renewed.epoch)));
        }
        decision.open.first().map(|open| Says::Open(model_epoch(open.epoch)))
    }

    /// Asks the core to plan a failover as if the region's datanode were lost. Returns the route change, if one is
    /// allowed.
    pub fn plan_move(&self) -> Option<Change> {
        let from = self.route.node;
        let to = 1_u8.checked_sub(from)?;
        let entry = self.nodes.get(usize::from(from))?;
        let candidates = [from, to].map(|node| Candidate::new(node_id(node), usize::from(node == from)));
        let held = [AssignedRegion {
            region: REGION,
            epoch: core_epoch(self.route.epoch),
            group: None,
            last_grant: self.granted.map(ago).or(entry.holder.last_grant()),
            stopped: entry.stopped.map(|(process, epoch)| tenure(process, epoch)),
            fenced: None,
            range: false,
            zones: &[],
            storage: "",
            unserved: None,
        }];
        let certificate = |ended| ExitProof { ended: incarnation(ended), proof: Proof::Reaped };
        let gone = [LostNode {
            node: node_id(from),
            health: Health::Lost { since: NOW },
            holder: entry.holder.current(),
            certificate: entry.certificate.map(certificate),
            regions: &held,
        }];
        let situation = Situation {
            gone: &gone,
            grant_wait: timing().grant_wait(),
            old_leases_expired_at: after(self.settles_in),
            storages_refuse: false,
            verdict: &BrakeDecision::Proceed { at_most: 1 },
            restarting: &BTreeMap::new(),
            candidates: &candidates,
            groups: &BTreeMap::new(),
        };
        let takeover = plan(&situation, &Default::default(), NOW).takeovers.first().copied()?;
        Some(self.change_route(to, model_epoch(takeover.epoch), None))
    }

    /// Returns a route change that is conditional on the revision that this leader knows.
    pub fn change_route(&self, node: u8, epoch: u8, then: Option<u8>) -> Change {
        let before = self.route.revision;
        Change::Route { to: Route { node, epoch, revision: before.saturating_add(1) }, before, then }
    }

    /// Handles etcd's response to a transaction. Returns the next change to send, if this was the first of two.
    pub fn learn(&mut self, flight: Flight, store: &Store, slip: Option<Slip>) -> Option<Change> {
        let next = match (flight.change, flight.fate) {
            (Change::Route { to, then, .. }, Fate::Done) => {
                // The route may have changed again before this response arrived.
                if to.revision > self.route.revision || slip == Some(Slip::LateAnswerGoesBack) {
                    self.route = to;
                    self.granted = None;
                }
                match then {
                    // If the region is about to move anyway, raising its epoch here was in vain.
                    Some(process) => return Some(self.record(process, to.node)),
                    None => {
                        self.withheld = false;
                        return None;
                    }
                }
            }
            (Change::Route { then: None, .. }, _) => {
                self.withheld = false;
                None
            }
            (Change::Route { to, then: Some(_), .. }, _) => Some(to.node),
            (Change::Record { node, process, .. }, Fate::Done) => {
                if let Some(entry) = self.nodes.get_mut(usize::from(node)) {
                    entry.holder.record(incarnation(process));
                    entry.certificate = None;
                }
                Some(node)
            }
            (Change::Record { node, .. }, _) => Some(node),
        };
        if let Some(entry) = next.and_then(|node| self.nodes.get_mut(usize::from(node))) {
            entry.recording = false;
        }
        // A rejected transaction returns the current route.
        if flight.fate == Fate::Refused && self.route.node == store.route.node {
            self.route = store.route;
        }
        None
    }

    /// Returns the registered process of `node`.
    pub fn recorded(&self, node: u8) -> Option<u8> {
        let current = self.nodes.get(usize::from(node))?.holder.current()?;
        u8::try_from(current.epoch).ok()?.checked_sub(1)
    }

    /// Rebuilds the core's `LeadershipLease` from the remaining time. Returns `None` if the leadership has ended.
    fn lease(&self) -> Option<LeadershipLease> {
        let ttl = timing().election_ttl;
        (self.until > 0).then(|| LeadershipLease::new(after(self.until).before(leadership(ttl)), ttl))
    }
}

fn core_epoch(epoch: u8) -> Epoch {
    Epoch(u64::from(epoch))
}

fn model_epoch(epoch: Epoch) -> u8 {
    u8::try_from(epoch.0).unwrap_or(u8::MAX)
}

fn node_id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

fn tenure(process: u8, epoch: u8) -> Tenure {
    let incarnation: Incarnation = process::incarnation(process);
    Tenure { incarnation, region: REGION, epoch: core_epoch(epoch) }
}
