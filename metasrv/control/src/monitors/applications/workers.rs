//! Acts on the results of sidecars' calls, by ordinary migrations.
//!
//! - A sidecar that fails while others succeed gives its regions to those.
//! - A worker that has no result yet gets one region on *trial*, from one that succeeds. If none succeeds, there is
//!   nothing to protect, and a rollback must be able to proceed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::failover_brake::BrakeDecision;
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::impairment::Calls;
use metasrv_core::placement::{Group, Placer};
use metasrv_core::time::BootTime;
use metasrv_leader::{Leader, Standing};

use super::Application;
use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use crate::procedures::migration::MigrationSpec;
use crate::procedures::runner::{Origin, ProcedureRunner};

/// Time after which a worker that could not be given a region is ready without a trial.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of a sidecar's regions that one review considers.
const MAX_CONSIDERED: usize = 64;

/// Number of migrations that one review of an application requests. Each request scans all datanodes.
const MAX_REQUESTS: usize = 8;

/// Since when each worker has been asking for a trial.
#[derive(Default)]
pub struct Trials(BTreeMap<NodeKey, BootTime>);

impl Trials {
    pub fn forget_departed(&mut self, leader: &Leader) {
        self.0.retain(|key, _| leader.nodes().contains_key(key));
    }

    /// Starts the migrations that an application's calls ask for, and returns the standing of each process.
    pub(super) fn review(
        &mut self,
        cx: &mut Context,
        procedures: &mut ProcedureRunner,
        application: &Application,
        now: BootTime,
    ) -> Vec<(NodeKey, Standing)> {
        let members = || application.live.iter().map(|(key, calls)| (*key, calls.unwrap_or_default()));
        let succeeding: Vec<(NodeKey, Calls)> = members().filter(|(_, calls)| calls.succeed()).collect();
        let is_held =
            cx.settings.maintenance() || matches!(cx.brake_decision(None, now), BrakeDecision::Paused { .. });
        let has_trials = !is_held && cx.leader.nodes().is_balanced();
        let mut mover = Mover { cx, procedures, requests_left: if is_held { 0 } else { MAX_REQUESTS }, now };
        let judge = |(key, calls): (NodeKey, Calls)| {
            let since = self.0.remove(&key).unwrap_or(now);
            if calls.keep_failing() {
                let unlike =
                    || succeeding.iter().filter(|(_, other)| calls.fail_unlike(other)).map(|(key, _)| key.id);
                if unlike().next().is_some() {
                    mover.relieve(&key, unlike());
                    return (key, Standing::FailsAlone);
                }
            } else if calls.wants_trial {
                self.0.insert(key, since);
                let may_get_one = has_trials && now.since(since) < TRIAL_TIMEOUT;
                if mover.has_work(&key)
                    || (may_get_one && (mover.offer_trial(&key, &succeeding) || application.is_incomplete))
                {
                    return (key, Standing::OnTrial);
                }
            }
            (key, Standing::Good)
        };
        members().map(judge).collect()
    }
}

/// Requests the migrations of one review.
struct Mover<'a> {
    cx: &'a mut Context,
    procedures: &'a mut ProcedureRunner,
    requests_left: usize,
    now: BootTime,
}

impl Mover<'_> {
    /// Returns whether a sidecar has a region to call its application for, or is about to get one.
    fn has_work(&self, key: &NodeKey) -> bool {
        let node = self.cx.leader.nodes().get(key);
        self.cx.claims.incoming(key) > 0
            || node.is_some_and(|it| it.regions.keys().any(|id| !it.regions.is_quarantined(*id)))
    }

    /// Returns some regions that a sidecar has open, and that nothing else moves.
    fn movable(&self, key: &NodeKey) -> Vec<RegionId> {
        let Some(node) = self.cx.leader.nodes().get(key) else { return Vec::new() };
        let is_free = |id: &RegionId| {
            self.cx.leader.nodes().is_leased(&node, *id, self.now)
                && view::busy_reason(self.cx, *id).is_none()
        };
        node.regions.keys().copied().filter(is_free).take(MAX_CONSIDERED).collect()
    }

    /// Moves regions from a failing sidecar to `targets`. Failover moves those that it cannot open.
    fn relieve(&mut self, source: &NodeKey, targets: impl Iterator<Item = NodeId>) {
        let regions = self.movable(source);
        if regions.is_empty() || self.requests_left == 0 {
            return;
        }
        let (targets, candidates) =
            (BTreeSet::from_iter(targets), view::candidates(self.cx, source.cluster, self.now));
        let mut placer = Placer::new(&candidates);
        for region in regions {
            let snapshot = RegionSnapshot::lookup(&self.cx.leader, source, region);
            let to = placer
                .place_among(&mut Group::new(), None, snapshot.needs(), |it| targets.contains(&it.node));
            if !to.is_some_and(|to| {
                self.migrate(region, to, "its sidecar's calls fail, while those of others succeed")
            }) {
                return;
            }
        }
    }

    /// Moves one working region to a worker. Returns whether that has begun, or may be possible in a moment.
    fn offer_trial(&mut self, worker: &NodeKey, donors: &[(NodeKey, Calls)]) -> bool {
        if self.requests_left == 0 {
            return !donors.is_empty();
        }
        let (cx, leader) = (&*self.cx, &self.cx.leader);
        let working = |key: &NodeKey| {
            leader.nodes().get(key).map_or(0, |it| it.regions.len().saturating_sub(it.regions_in_doubt()))
        };
        let donors = donors.iter().map(|(key, _)| (working(key), key)).filter(|(regions, _)| *regions > 0);
        let fullest =
            donors.min_by_key(|(regions, key)| Reverse(regions.saturating_sub(cx.claims.outgoing(key))));
        let Some((_, donor)) = fullest else { return false };
        let mut regions = self.movable(donor);
        if let Some(node) = leader.nodes().get(donor) {
            regions.retain(|id| {
                !node.is_in_doubt(*id) && node.regions.get(id).is_some_and(|it| !it.attributes.pinned)
            });
        }
        if let Some(((0, _), region)) =
            regions.into_iter().map(|id| (leader.quarantine().strikes(id), id)).min()
            && self.migrate(region, worker.id, "a new worker must show that its calls succeed")
        {
            // A bad release crashes in one trial after another, which must not add up against the region.
            self.cx.leader.quarantine().record_migration(region);
        }
        true
    }

    fn migrate(&mut self, region: RegionId, to: NodeId, reason: &str) -> bool {
        let Some(left) = self.requests_left.checked_sub(1) else { return false };
        self.requests_left = left;
        let spec =
            MigrationSpec { region, to: Some(to), reason: reason.to_owned(), drain: None, pins: false };
        self.procedures.submit(self.cx, Box::new(spec), Origin::detached(), self.now).is_ok()
    }
}
