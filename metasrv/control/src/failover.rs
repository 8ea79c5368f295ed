//! Moves the regions of lost and impaired datanodes to other datanodes, up to 125 regions and their events per fenced
//! transaction.
//!
//! [`metasrv_core::failover`] decides which regions may move now, and where. This module upholds the plan's
//! preconditions. Before a transaction is sent, each region is withheld from its datanode and checked for a
//! grant since the plan was made. The region then stays claimed until the outcome is certain.

mod evacuation;
pub mod presence;
mod reopening;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_core::detector::Health;
use metasrv_core::failover::{
    AssignedRegion, BlockReason, BlockedFailover, ExitProof, LostNode, Plan, Reassignment, ReleaseReason,
    Situation, plan,
};
use metasrv_core::failover_brake::BrakeDecision;
use metasrv_core::follower::FollowerState;
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::{ClusterId, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::impairment::Fitness;
use metasrv_core::placement::Group;
use metasrv_core::pool::PoolKey;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event::{self, DataOutcome, RouteChange};
use metasrv_store::store::fenced::CommitError;
use metasrv_store::store::fenced::MAX_WRITES;

use crate::context::pools::Pools;
use crate::context::tasks::Tasks;
use crate::context::view::{self, RegionSnapshot};
use crate::context::{Context, TICK_INTERVAL};
use crate::procedures::transaction::RetryTimer;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{Leader, Node, ProbeState, RelocateError};
use reopening::ReopenTracker;

/// Interval between plans while their inputs are unchanged. Each plan walks the waiting regions.
const REPLAN_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum interval between plans, for every 10,000 datanodes after the first. Each plan also ranks all datanodes.
const PLAN_GAP: Duration = Duration::from_millis(75);

/// Maximum number of blocked regions whose reasons are kept for operators.
const MAX_WAITING_REGIONS: usize = 100;

/// Interval between reports of unserved regions and unreadable records.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before a datanode gets back a region that it gave up, if no other datanode can take it. The disk may
/// have recovered by then.
const SAME_NODE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A batch waits while one of its targets has more regions than this still to open. Each heartbeat of a
/// datanode costs the leader time in proportion to that backlog, and a datanode drops instructions that
/// overflow its queue.
const MAX_BACKLOG: usize = 1_000;

/// The longest wait of a batch for its targets. A datanode that opens nothing slows a failover down, and does
/// not stop it.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(100);

/// Interval between two checks of the backlog.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Lifetime of a cached group count, per counted region. Counting takes a few thousandths of that time.
const GROUP_COUNT_TTL_PER_REGION: Duration = Duration::from_micros(20);

/// Time for which silence on its port cannot mark a datanode as lost, after the datanode received regions
/// from one that was marked that way.
pub const SILENCE_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The running failovers, and the regions that the last plan could not move.
#[derive(Default)]
pub struct Failover {
    plan_at: BootTime,
    /// The earliest time of the next plan, whatever happens before.
    earliest_plan: BootTime,
    /// The datanodes whose regions could move at the last plan, and whether others were held. A change triggers a plan
    /// at once.
    last_inputs: Option<(BTreeSet<NodeKey>, bool)>,
    /// The last region that the previous plan examined. `None` if that plan reached the end.
    cursor: Option<(NodeKey, RegionId)>,
    /// Back-off of all plans while the store refuses transactions.
    retry_timer: RetryTimer,
    /// Regions from batches that hit a route conflict. Each is committed alone, so that it cannot block the
    /// others.
    isolated: BTreeMap<RegionId, RetryTimer>,
    /// The time until which each region is not failed over, because an operator is accepting its loss.
    held_until: BTreeMap<RegionId, BootTime>,
    report_at: BootTime,
    /// Storages that were reported as missing, each with a region that needs it, and that region's datanode.
    missing_storages: BTreeMap<String, (NodeKey, RegionId)>,
    /// Cached placement of each cluster's groups. Counting them for each plan would make a failover
    /// quadratic.
    groups: BTreeMap<ClusterId, CountedGroups>,
    /// Blocked regions and the reason for each, up to [`MAX_WAITING_REGIONS`].
    pub waiting: Vec<(RegionId, String)>,
    reopening: ReopenTracker,
    tasks: Tasks<BatchResult>,
}

/// The result of one failover transaction.
struct BatchResult {
    batch: Vec<RouteChange>,
    /// The owner ids of the claims on its regions.
    claims: Vec<ProcedureId>,
    /// Whether the regions leave an impaired datanode.
    is_evacuation: bool,
    outcome: Result<i64, RelocateError>,
    /// For each region with followers, the state of its target's copy when the transaction was sent.
    warmth: Vec<&'static str>,
}

/// The regions of each group by datanode, including the failovers that began since they were counted.
struct CountedGroups {
    groups: BTreeMap<String, Group>,
    expires_at: BootTime,
}

impl CountedGroups {
    /// Removes the cluster's count from the cache and returns it, or counts again if it has expired.
    fn take(
        cache: &mut BTreeMap<ClusterId, CountedGroups>,
        cx: &Context,
        cluster: ClusterId,
        now: BootTime,
    ) -> CountedGroups {
        if let Some(counted) = cache.remove(&cluster).filter(|counted| now < counted.expires_at) {
            return counted;
        }
        let regions: usize = cx.leader.nodes().iter().map(|entry| entry.regions.len()).sum();
        let lifetime = GROUP_COUNT_TTL_PER_REGION.saturating_mul(u32::try_from(regions).unwrap_or(u32::MAX));
        CountedGroups {
            groups: view::count_groups(&cx.leader, cluster, |_| true),
            expires_at: now + lifetime,
        }
    }

    fn record_move(&mut self, label: &str, change: &RouteChange) {
        let Some(group) = self.groups.get_mut(label) else { return };
        view::move_in_group(group, change.from.id, change.to.id);
    }
}

impl Failover {
    /// Prevents the failover of a region before `until`.
    pub fn hold(&mut self, region: RegionId, now: BootTime, until: BootTime) {
        self.held_until.retain(|_, until| *until > now);
        self.held_until.insert(region, until);
    }

    /// Makes the next tick plan again, after an operator has changed the failover setting.
    pub fn replan(&mut self) {
        self.waiting.clear();
        self.last_inputs = None;
    }

    /// Returns whether the region is neither backing off after a failed transaction nor held for an operator.
    fn is_due(&self, region: RegionId, now: BootTime) -> bool {
        self.isolated.get(&region).is_none_or(|pause| pause.until() <= now)
            && self.held_until.get(&region).is_none_or(|until| *until <= now)
    }
}

impl Failover {
    /// Starts the failovers that are possible now, and reports those whose regions are writable again.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) {
        self.plan(cx, now);
        self.evacuate(cx, now);
        self.reopening.report_writable(&cx.leader, now);
    }

    /// Applies the results of finished transactions.
    pub fn collect(&mut self, cx: &mut Context, now: BootTime) {
        for result in self.tasks.take_results() {
            self.finish_batch(cx, result, now);
        }
    }

    /// Makes a plan if one is due, and starts its transactions.
    fn plan(&mut self, cx: &mut Context, now: BootTime) {
        if now >= self.report_at {
            self.report_at = now + cx.leader.nodes().walk_interval(REPORT_INTERVAL);
            cx.leader.opener().report_unserved(now);
            cx.leader.recovery().check_storages(now);
            cx.leader.report_unreadable_records(now);
            let batch_size = cx.leader.writer().batch_size();
            if batch_size + 1 < MAX_WRITES {
                let what = format!(
                    "etcd refused a transaction as too large, so the leader changes at most {batch_size} records at once"
                );
                cx.leader.metrics().found.raise(Kind::StoreLimits, "", &what, now);
            }
        }
        let mut gone: BTreeSet<NodeKey> = cx.pools.lost().collect();
        gone.extend(cx.leader.nodes().nodes_with_unserved_regions());
        self.missing_storages.retain(|storage, (node, region)| {
            let is_waiting = gone.contains(node)
                && cx.leader.nodes().get(node).is_some_and(|it| it.regions.contains_key(region));
            if !is_waiting {
                cx.leader.metrics().found.clear(Kind::StorageMissing, storage);
            }
            is_waiting
        });
        if gone.is_empty() {
            self.waiting.clear();
            (self.last_inputs, self.cursor) = (None, None);
            if cx.impairment.decisions.is_empty() {
                self.isolated.clear();
                self.groups.clear();
            }
            return;
        }
        if now < self.retry_timer.until().max(self.earliest_plan) {
            return;
        }
        let held = targets::remove_held(cx, &mut gone, now);
        let inputs = (gone, !held.is_empty());
        if self.last_inputs.as_ref() == Some(&inputs) && now < self.plan_at {
            return;
        }
        if self.cursor.is_none() {
            self.waiting.clear();
        }
        self.plan_at =
            now + if cx.pools.doubted().next().is_none() { REPLAN_INTERVAL } else { TICK_INTERVAL };
        self.earliest_plan = now + cx.leader.nodes().excess_time(PLAN_GAP);
        if !cx.settings.maintenance() {
            self.plan_page(cx, &inputs.0, &held, now);
        }
        self.last_inputs = Some(inputs);
    }

    /// Plans for as many regions as the brake allows, plus [`MAX_WAITING_REGIONS`] to explain the wait. The
    /// next plan continues after them, so the cost of a plan does not grow with the number of remaining
    /// regions. The last page also explains the wait of the `held` datanodes.
    fn plan_page(&mut self, cx: &mut Context, gone: &BTreeSet<NodeKey>, held: &[NodeKey], now: BootTime) {
        let mut budget = MAX_WAITING_REGIONS.saturating_add(match cx.brake_decision(None, now) {
            BrakeDecision::Paused { .. } => 0,
            BrakeDecision::Proceed { at_most } | BrakeDecision::ReapedOnly { at_most, .. } => at_most,
        });
        // Each region of a group scans all datanodes, and the loop must not stall for longer in a larger fleet.
        let weight = cx.leader.nodes().walk_weight();
        let cost = |region: &RegionSnapshot| if region.group.is_some() { weight } else { 1 };
        let begin = self.cursor.take();
        let nodes = gone.iter().filter(|node| begin.is_none_or(|(last, _)| **node >= last));
        let mut page = Vec::new();
        for key in nodes {
            let after = begin.filter(|(last, _)| last == key).map(|(_, region)| region);
            let Some(lost) = self.snapshot_node(cx, key, after, budget, now) else { continue };
            budget = budget.saturating_sub(lost.regions.iter().map(cost).sum());
            let last = lost.regions.last().map(|last| (*key, last.region));
            page.push(lost);
            if budget == 0 {
                (self.cursor, self.plan_at) = (last, now);
                break;
            }
        }
        budget = budget.min(MAX_WAITING_REGIONS);
        for key in held {
            let Some(lost) = self.snapshot_node(cx, key, None, budget, now).filter(|_| budget > 0) else {
                continue;
            };
            budget = budget.saturating_sub(lost.regions.len());
            page.push(lost);
        }
        if begin.is_some() && self.cursor.is_none() {
            // This plan reached the end, so the next one starts from the first region.
            self.plan_at = now;
        }
        // Each plan scans all datanodes, so the pools whose brakes are released share one.
        let mut plans: BTreeMap<_, Vec<LostNodeSnapshot>> = BTreeMap::new();
        for lost in page {
            let engaged =
                cx.pools.brake(&lost.pool).is_some_and(|it| it.is_engaged()).then(|| lost.pool.clone());
            plans.entry((lost.key.cluster, lost.is_fenced, engaged)).or_default().push(lost);
        }
        for ((cluster, _, pool), lost) in plans {
            // The failovers of the previous plan count against the brake's limit.
            let verdict = cx.brake_decision(pool.as_ref(), now);
            self.plan_cluster(cx, cluster, &lost, &verdict, now);
        }
    }

    fn plan_cluster(
        &mut self,
        cx: &mut Context,
        cluster: ClusterId,
        lost: &[LostNodeSnapshot],
        verdict: &BrakeDecision,
        now: BootTime,
    ) {
        let held: Vec<Vec<AssignedRegion<'_>>> =
            lost.iter().map(|it| it.regions.iter().map(RegionSnapshot::as_plan_input).collect()).collect();
        let gone: Vec<LostNode<'_>> =
            lost.iter().zip(&held).map(|(it, held)| it.as_plan_input(held)).collect();
        let has_lost_node = lost.iter().any(|lost| cx.pools.is_lost(&lost.pool, lost.key.id));
        let candidates = targets::candidates(cx, cluster, has_lost_node, now);
        let has_groups = lost.iter().flat_map(|lost| &lost.regions).any(|region| region.group.is_some());
        let mut counted = has_groups.then(|| CountedGroups::take(&mut self.groups, cx, cluster, now));
        let no_groups = BTreeMap::new();
        let restarting = cx.settings.restarting_nodes(cluster, now);
        let mut successors =
            cx.leader.followers().successors(cluster, held.iter().flatten().map(|held| held.region));
        targets::prefer_proven(&cx.leader, lost, &candidates, &mut successors);
        let retried = targets::prefer_untried(cx, lost, &candidates, &mut successors);
        let situation = Situation {
            gone: &gone,
            grant_wait: cx.leader.leadership().lease_lengths().grant_wait(),
            old_leases_expired_at: cx.leader.leadership().old_leases_expired_at(),
            storages_refuse: lost.iter().all(|lost| lost.is_fenced),
            verdict,
            restarting: &restarting,
            candidates: &candidates,
            groups: counted.as_ref().map_or(&no_groups, |counted| &counted.groups),
        };
        let Plan { mut takeovers, stays } = plan(&situation, &successors, now);
        mark_stranded(&mut cx.pools, lost, &stays);
        takeovers.retain(|it| retried.get(&it.region).is_none_or(|failures| failures.is_untried(it.to)));
        for stay in &stays {
            if let BlockReason::MayBeWritten { until, .. } = &stay.why {
                self.plan_at = self.plan_at.min(*until);
            }
            takeovers.extend(retry_on_same_node(&cx.leader, cluster, stay, now));
            if self.waiting.len() < MAX_WAITING_REGIONS {
                self.waiting.push((stay.region, stay.why.describe(now).to_string()));
            }
            if let BlockReason::NoData { storage } = stay.why {
                let (node, region) = (NodeKey::datanode(cluster, stay.node), stay.region);
                let what = format!(
                    "no live datanode has this storage, so regions such as region {region} of datanode {} cannot fail over",
                    node.id
                );
                let storage = format!("storage {storage}");
                cx.leader.metrics().found.raise(Kind::StorageMissing, &storage, &what, now);
                self.missing_storages.insert(storage, (node, region));
            }
        }
        let changes: Vec<(RouteChange, String)> =
            takeovers.iter().filter_map(|takeover| withhold(&cx.leader, cluster, lost, takeover)).collect();
        if let Some(counted) = &mut counted {
            for (change, _) in &changes {
                if let Some(label) =
                    find_snapshot(lost, change.from.id, change.region).and_then(|(_, it)| it.group.as_deref())
                {
                    counted.record_move(label, change);
                }
            }
        }
        self.groups.extend(counted.map(|counted| (cluster, counted)));
        self.start_batches(cx, changes, false);
    }

    /// Starts the transactions for route changes whose leases are withheld.
    fn start_batches(&mut self, cx: &mut Context, changes: Vec<(RouteChange, String)>, is_evacuation: bool) {
        let is_isolated = |change: &(RouteChange, String)| self.isolated.contains_key(&change.0.region);
        let (apart, together): (Vec<_>, Vec<_>) = changes.into_iter().partition(is_isolated);
        for batch in together.chunks(cx.leader.writer().batch_size()).chain(apart.chunks(1)) {
            self.start_batch(cx, batch, is_evacuation);
        }
    }
}

/// Records the datanodes whose planned regions all lack a target. No failover of theirs is in progress.
fn mark_stranded(pools: &mut Pools, lost: &[LostNodeSnapshot], stays: &[BlockedFailover<'_>]) {
    let mut dead_ends: BTreeMap<NodeId, usize> = BTreeMap::new();
    for stay in stays {
        if matches!(stay.why, BlockReason::NoData { .. } | BlockReason::NoNode | BlockReason::EpochsSpent) {
            *dead_ends.entry(stay.node).or_default() += 1;
        }
    }
    for node in lost {
        pools.record_plan(&node.pool, node.key.id, dead_ends.get(&node.key.id) == Some(&node.regions.len()));
    }
}

/// Reassigns a region to its own datanode under the next epoch, if that datanode gave it up at least
/// [`SAME_NODE_RETRY_DELAY`] ago and no other can take it.
fn retry_on_same_node(
    leader: &Leader,
    cluster: ClusterId,
    stay: &BlockedFailover<'_>,
    now: BootTime,
) -> Option<Reassignment> {
    if !matches!(stay.why, BlockReason::NoData { .. } | BlockReason::NoNode) {
        return None;
    }
    let entry = leader.nodes().get(&NodeKey::datanode(cluster, stay.node))?;
    let failure =
        entry.regions.failure(stay.region).filter(|it| now.since(it.since) >= SAME_NODE_RETRY_DELAY)?;
    entry.regions.given_up(stay.region)?;
    let epoch = failure.epoch.next();
    let by = ReleaseReason::Stopped;
    (epoch > failure.epoch).then_some(Reassignment {
        region: stay.region,
        from: stay.node,
        to: stay.node,
        epoch,
        by,
    })
}

/// Returns the snapshots of a region and its datanode that the plan was based on.
fn find_snapshot(
    lost: &[LostNodeSnapshot],
    node: NodeId,
    region: RegionId,
) -> Option<(&LostNodeSnapshot, &RegionSnapshot)> {
    let lost = lost.iter().find(|lost| lost.key.id == node)?;
    let at = lost.regions.binary_search_by_key(&region, |snapshot| snapshot.region).ok()?;
    Some((lost, lost.regions.get(at)?))
}

/// Stops grants of the region to its datanode, and returns the route change with its reason. Returns `None`
/// if the region or the datanode's process has changed since the snapshot, for example by a new grant.
fn withhold(
    leader: &Leader,
    cluster: ClusterId,
    lost: &[LostNodeSnapshot],
    takeover: &Reassignment,
) -> Option<(RouteChange, String)> {
    let (lost, planned) = find_snapshot(lost, takeover.from, takeover.region)?;
    let is_as_planned = |node: &Node| {
        let route = node.regions.get(&takeover.region);
        let present = route.map(|route| RegionSnapshot::from_route(leader, node, takeover.region, route));
        present.as_ref() == Some(planned) && node.process.current() == lost.holder
    };
    leader.leases().withhold_if(&lost.key, takeover.region, is_as_planned).then_some(())?;
    let change = RouteChange {
        region: takeover.region,
        from: lost.key,
        from_epoch: planned.epoch,
        to: NodeKey::datanode(cluster, takeover.to),
        epoch: takeover.epoch,
        data: DataOutcome::Kept,
        pins: false,
    };
    let why = match planned.unserved {
        Some(unserved) => format!("{unserved}; {}", takeover.by),
        None => takeover.by.to_string(),
    };
    Some((change, why))
}

impl Failover {
    fn start_batch(&mut self, cx: &mut Context, batch: &[(RouteChange, String)], is_evacuation: bool) {
        let now = cx.leader.clock().now();
        let trusted_until = now + SILENCE_GRACE_PERIOD;
        // The loss is the failover's cause, and the next count of the fleet would report it too late.
        for from in batch.iter().map(|(change, _)| change.from).collect::<BTreeSet<_>>() {
            presence::report_change(cx, &from, now);
        }
        cx.leader.quarantine().expect_regions(batch.iter().map(|(change, _)| (change.region, change.to)));
        for (change, _) in batch {
            let nodes = cx.leader.nodes();
            let by_silence = nodes
                .get(&change.from)
                .is_some_and(|from| matches!(from.liveness.port(), ProbeState::Unresponsive(_)));
            if let Some(mut to) = nodes.lock(&change.to) {
                to.expect_failover(change.region, change.from, by_silence.then_some(trusted_until));
            }
        }
        let claims =
            batch.iter().map(|(change, _)| cx.claims.claim_failover(change.region, change.to)).collect();
        let to_event = |(change, why): &(RouteChange, String)| StoredEvent {
            cause_id: cx.leader.nodes().lost_event(&change.from),
            ..event::region_failed_over(change, why)
        };
        let events = batch.iter().map(to_event).collect();
        let batch: Vec<RouteChange> = batch.iter().map(|(change, _)| *change).collect();
        let warmth = batch.iter().filter_map(|change| target_warmth(&cx.leader, change)).collect();
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.tasks.spawn(&cx.leader, async move {
            let too_early = carried(Rule::ToldAfterCommit, false, || true);
            if too_early {
                send_open_instructions(&leader, &mailbox, &batch);
            }
            let outcome = leader.routes().change_routes(&batch, Vec::new(), events).await;
            if outcome.is_ok() && !too_early {
                send_open_instructions(&leader, &mailbox, &batch);
            }
            if outcome.is_ok() {
                wait_for_targets(&leader, &batch).await;
            }
            BatchResult { batch, claims, is_evacuation, outcome, warmth }
        });
    }
}

/// Returns the metric label for the copy on a failover's target, or `None` for a region without followers.
fn target_warmth(leader: &Leader, change: &RouteChange) -> Option<&'static str> {
    let state = leader
        .followers()
        .placements()
        .contains(change.region)
        .then(|| leader.followers().follower_state(change.region, &change.to))?;
    Some(state.filter(|state| *state != FollowerState::Failed).map_or("cold", FollowerState::name))
}

/// Waits until the targets of a batch keep up. The batch stays in flight meanwhile, which holds back the next
/// ones.
async fn wait_for_targets(leader: &Leader, batch: &[RouteChange]) {
    let targets: BTreeSet<NodeKey> = batch.iter().map(|change| change.to).collect();
    let lags =
        |node: &NodeKey| leader.nodes().get(node).is_some_and(|entry| entry.regions.unopened() > MAX_BACKLOG);
    let deadline = tokio::time::Instant::now() + BACKLOG_TIMEOUT;
    while targets.iter().any(lags) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(BACKLOG_POLL_INTERVAL).await;
    }
}

/// Instructs the target datanodes to open their new regions. A lost instruction is repeated in a heartbeat
/// response.
pub fn send_open_instructions(leader: &Leader, mailbox: &HeartbeatMailbox, batch: &[RouteChange]) {
    let mut by_node: BTreeMap<NodeKey, Vec<Reported>> = BTreeMap::new();
    for change in batch {
        let opened = Reported { region: change.region, epoch: change.epoch };
        by_node.entry(change.to).or_default().push(opened);
    }
    for (node, regions) in by_node {
        leader.opener().send_open_instruction(mailbox, &node, &regions);
    }
}

impl Failover {
    /// Releases the claims of a batch, and applies the outcome of its transaction.
    fn finish_batch(
        &mut self,
        cx: &mut Context,
        BatchResult { batch, claims, is_evacuation, outcome, warmth }: BatchResult,
        now: BootTime,
    ) {
        claims.into_iter().for_each(|owner| cx.claims.release(owner));
        match outcome {
            Ok(_) => {
                self.retry_timer.reset();
                cx.leader.metrics().found.clear(Kind::FailoverRejected, "");
                cx.claims.bump_capacity_version();
                for change in &batch {
                    self.isolated.remove(&change.region);
                }
                cx.leader.metrics().count_failovers(batch.len());
                for target in warmth {
                    cx.leader.metrics().follower_failovers.with_label_values(&[target]).inc();
                }
                for RouteChange { region, from, to, .. } in batch.iter().filter(|_| is_evacuation) {
                    cx.leader.metrics().evacuations.inc();
                    cx.impairment
                        .guards
                        .entry(from.cluster)
                        .or_default()
                        .record_move(*region, from.id, to.id, now);
                }
                let name = |ids: BTreeSet<NodeId>| {
                    format!("{} {}", if ids.len() == 1 { "datanode" } else { "datanodes" }, format_list(ids))
                };
                let from = name(batch.iter().map(|change| change.from.id).collect());
                let to = name(batch.iter().map(|change| change.to.id).collect());
                let regions = format_count(batch.len(), "region");
                tracing::info!(term = %cx.leader.leadership().term(), "{regions} of {from} moved to {to}");
                self.reopening.track(&cx.leader, &batch);
            }
            Err(error) => {
                tracing::warn!(term = %cx.leader.leadership().term(), %error, regions = batch.len(), "failover transaction failed; planning again");
                self.groups.clear();
                for change in &batch {
                    cx.leader.leases().resume(&change.from, change.region);
                }
                match error {
                    // At least one route record conflicted. The leader has the stored route now, but a retry
                    // may still fail, so each region is retried alone.
                    RelocateError::Moved(_) | RelocateError::Commit(CommitError::Conflict { .. }) => {
                        for change in &batch {
                            let pause = self.isolated.entry(change.region).or_default();
                            if batch.len() == 1 {
                                pause.record_failure(now);
                            }
                        }
                    }
                    // The store refused the size, so plan smaller batches at once.
                    _ if batch.len() > cx.leader.writer().batch_size() => {}
                    RelocateError::Commit(CommitError::Refused(error)) if !error.is_retryable() => {
                        cx.leader.metrics().found.raise(Kind::FailoverRejected, "", &error.to_string(), now);
                        self.retry_timer.record_failure(now);
                    }
                    _ => self.retry_timer.record_failure(now),
                }
            }
        }
        // Plan the next batch or the retry at once. Recount first: a datanode without regions is no longer
        // listed as lost.
        cx.leader.control_loop().wake();
        self.last_inputs = None;
    }
}

/// A copy of the state of a datanode that is lost, or is alive but cannot lead some of its regions.
pub struct LostNodeSnapshot {
    key: NodeKey,
    pool: PoolKey,
    health: Health,
    holder: Option<Incarnation>,
    exit_proof: Option<ExitProof>,
    /// Whether the datanode's storage fences.
    is_fenced: bool,
    /// The regions to plan for, sorted by id.
    regions: Vec<RegionSnapshot>,
}

impl LostNodeSnapshot {
    pub fn as_plan_input<'a>(&self, regions: &'a [AssignedRegion<'a>]) -> LostNode<'a> {
        let LostNodeSnapshot { key, health, holder, exit_proof: certificate, .. } = *self;
        LostNode { node: key.id, health, holder, certificate, regions }
    }

    pub fn new(
        leader: &Leader,
        key: &NodeKey,
        node: &Node,
        regions: Vec<RegionSnapshot>,
        now: BootTime,
    ) -> Self {
        let health = leader.nodes().health(node, &leader.nodes().silence_clock(), now);
        let (holder, exit_proof) = (node.process.current(), node.process.exit_proof());
        let is_fenced = leader.fencing().is_storage_fenced(node);
        LostNodeSnapshot { key: *key, pool: node.pool(key), health, holder, exit_proof, is_fenced, regions }
    }
}

impl Failover {
    /// Copies a datanode's state with up to `limit` regions that follow `after`. Skips regions that are
    /// claimed or not due. For a live datanode, includes only the regions that it cannot lead and no quarantine holds.
    fn snapshot_node(
        &self,
        cx: &Context,
        key: &NodeKey,
        after: Option<RegionId>,
        limit: usize,
        now: BootTime,
    ) -> Option<LostNodeSnapshot> {
        let entry = cx.leader.nodes().get(key)?;
        // The datanode may have come back since it was counted as lost.
        let is_gone = cx.leader.nodes().is_down(&entry, now);
        let is_free =
            |region: &RegionId| cx.claims.admits_failover(key.cluster, *region) && self.is_due(*region, now);
        let snapshot =
            |id: &RegionId| Some(RegionSnapshot::from_route(&cx.leader, &entry, *id, entry.regions.get(id)?));
        let regions: Vec<RegionSnapshot> = if is_gone {
            let remaining = entry.regions.iter_after(after).map(|(id, _)| id);
            remaining.filter(|id| is_free(id)).take(limit).filter_map(snapshot).collect()
        } else {
            let must_leave =
                cx.claims.is_draining(key) || entry.health.vitals().fitness() > Fitness::Probation;
            let may_leave = |id: &RegionId| {
                must_leave
                    || entry.regions.lacks_data_of(*id)
                    || cx.leader.quarantine().may_fail_over(*id, now)
            };
            let unserved: BTreeSet<RegionId> = entry.regions.unserved_regions().filter(may_leave).collect();
            let remaining = unserved.iter().filter(|id| after.is_none_or(|after| **id > after));
            remaining.filter(|id| is_free(id)).take(limit).filter_map(snapshot).collect()
        };
        Some(LostNodeSnapshot::new(&cx.leader, key, &entry, regions, now))
    }
}
