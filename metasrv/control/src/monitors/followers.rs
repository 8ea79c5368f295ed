//! Keeps the followers as the settings ask: stores the lists that [`metasrv_core::follower::plan`] decides, and
//! instructs each datanode to follow the regions that list it, and no others.
//!
//! No procedure is stored. Each pass derives its work from the placements and the datanodes' reports, so a new
//! leader simply continues. A pass runs on a background task, and only if one of its inputs has changed or an
//! instruction is unconfirmed.

mod instructions;
mod pass;
mod warning;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::follower::plan::{Host, Presence};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::impairment::Fitness;
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;

use crate::context::followers::Preload;
use crate::context::tasks::Tasks;
use crate::context::view::{self, LONG_WALK_REGIONS};
use crate::context::{Context, TICK_INTERVAL};
use crate::procedures::transaction::RetryTimer;
use instructions::Instructor;
use metasrv_leader::{KnownKeyspace, Leader, Node};
use pass::PassResult;
use warning::MissingFollowers;

/// Minimum interval between two passes, for each region and for each datanode. The passes of a large fleet then take
/// at most about a tenth of one core.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(20);
const INTERVAL_PER_NODE: Duration = Duration::from_micros(100);

/// Interval between checks for leftover followers while no region should have any.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Time for which a region gets no new copy on a datanode where its copy has failed.
const FAILED_COPY_BACKOFF: Duration = Duration::from_secs(600);

/// The state of the follower passes of one term.
#[derive(Default)]
pub struct FollowerMonitor {
    next_pass: BootTime,
    /// The next check for leftover followers. [`BootTime::MAX`] while followers are in use.
    next_idle_check: BootTime,
    /// The inputs of the last pass, if it left nothing to do.
    settled: Option<Inputs>,
    /// Whether a pass or its transactions are running.
    is_busy: bool,
    /// When this leader first found each absent datanode absent.
    absent_since: BTreeMap<NodeKey, BootTime>,
    /// The time until which each failed copy is not placed on the same datanode again.
    avoided: BTreeMap<(RegionId, NodeId), BootTime>,
    /// The placements that had no route in the last pass. A walk can miss a region that moves, so a placement is
    /// deleted only if the next pass misses it too.
    unrouted: BTreeSet<RegionId>,
    instructor: Instructor,
    warning: MissingFollowers,
    retry_timer: RetryTimer,
    passes: Tasks<(Inputs, PassResult)>,
    /// Transactions in flight. Each returns whether it was committed.
    writes: Tasks<bool>,
}

/// Everything that a pass depends on, in a form that takes no walk over the regions.
#[derive(PartialEq)]
struct Inputs {
    /// The datanodes of each cluster, sorted by id.
    hosts: BTreeMap<ClusterId, Vec<Host>>,
    /// The pools with datanodes that have not reconnected to this leader yet. New copies would all go to the
    /// first few that have.
    reconnecting: BTreeSet<PoolKey>,
    /// The pools whose brake is engaged.
    held_pools: BTreeSet<PoolKey>,
    is_held: bool,
    claimed: BTreeSet<RegionId>,
    /// The regions that their datanodes cannot open. Such a failure can end without a change of the route.
    failed: BTreeSet<RegionId>,
    /// The regions that are held after a restore. They have no readers, so their followers are closed.
    unconfirmed: BTreeSet<RegionId>,
    preloads: BTreeMap<RegionId, Preload>,
    avoided: BTreeSet<(RegionId, NodeId)>,
    keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    /// The sum of the versions of the placements, and of each datanode's process, routes and reports.
    version: u64,
}

impl FollowerMonitor {
    /// Applies the result of a finished pass, and starts the next one if it is due.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) {
        for is_committed in self.writes.take_results() {
            (self.is_busy, self.next_pass) = (false, now);
            match is_committed {
                true => self.retry_timer.reset(),
                false => self.retry_timer.record_failure(now),
            }
        }
        for (inputs, result) in self.passes.take_results() {
            self.apply(cx, inputs, result, now);
        }
        if self.is_busy || now < self.next_pass {
            return;
        }
        self.next_pass = now + TICK_INTERVAL;
        self.warning.report(&cx.leader, now);
        if !self.has_work(&cx.leader, now) {
            return;
        }
        let inputs = self.collect_inputs(cx, now);
        let hosts = || inputs.hosts.values().flatten();
        let regions: usize = hosts().map(|host| host.candidate.regions).sum();
        let scaled =
            |unit: Duration, count: usize| unit.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let interval = scaled(INTERVAL_PER_NODE, hosts().count()) + scaled(INTERVAL_PER_REGION, regions);
        self.next_pass = now + interval.max(TICK_INTERVAL);
        if self.settled.as_ref() == Some(&inputs) {
            return;
        }
        self.is_busy = true;
        let (leader, unrouted) = (Arc::clone(&cx.leader), std::mem::take(&mut self.unrouted));
        // A region with followers costs a pass about ten times as much as it costs other walks.
        self.passes.compute(&cx.leader, regions > LONG_WALK_REGIONS / 10, move || {
            let result = pass::run(&leader, &inputs, &unrouted, now);
            (inputs, result)
        });
    }

    /// Returns whether followers are wanted, or any are left. Without followers, this is all that the monitor does.
    fn has_work(&mut self, leader: &Leader, now: BootTime) -> bool {
        let was_used = self.next_idle_check == BootTime::MAX;
        if leader.wants_followers() {
            self.next_idle_check = BootTime::MAX;
            return true;
        }
        // One more pass must close the last followers, and clear the gauges.
        if was_used && (self.settled.is_none() || !self.warning.is_idle()) {
            return true;
        }
        if !was_used && now < self.next_idle_check {
            return false;
        }
        let has_leftovers = leader.nodes().iter().any(|entry| !entry.follower_reports().copies().is_empty());
        self.next_idle_check = if has_leftovers { BootTime::MAX } else { now + IDLE_INTERVAL };
        if !has_leftovers {
            self.settled = None;
            self.absent_since.clear();
        }
        has_leftovers
    }

    fn collect_inputs(&mut self, cx: &Context, now: BootTime) -> Inputs {
        let leader = &cx.leader;
        self.avoided.retain(|_, until| now < *until);
        let unconfirmed = leader.recovery().status().held.keys().copied().collect();
        let mut inputs = Inputs {
            hosts: BTreeMap::new(),
            reconnecting: BTreeSet::new(),
            held_pools: cx.braked_pools(now).cloned().collect(),
            is_held: view::common_pause(cx, now).is_some(),
            claimed: cx.claims.regions(),
            failed: BTreeSet::new(),
            unconfirmed,
            preloads: cx.followers.preloads.clone(),
            avoided: self.avoided.keys().copied().collect(),
            keyspaces: leader.keyspaces().ready_keyspaces(),
            version: leader.followers().placements().version(),
        };
        let datanodes = leader.nodes().datanodes();
        let clusters: BTreeSet<ClusterId> = datanodes.map(|entry| entry.key().cluster).collect();
        let (absent_before, mut max_lag_ms) = (std::mem::take(&mut self.absent_since), 0);
        for cluster in clusters {
            let mut hosts = Vec::new();
            for candidate in view::candidates(cx, cluster, now) {
                let key = NodeKey::datanode(cluster, candidate.node);
                let Some(node) = leader.nodes().get(&key) else { continue };
                let (contact, reports) = (leader.nodes().contact(&node, now), node.follower_reports());
                let nonce = node.process.current().map_or(0, |process| process.nonce);
                let versions = [nonce, node.regions.revision(), reports.version()];
                inputs.version = versions.into_iter().fold(inputs.version, u64::wrapping_add);
                inputs.failed.extend(node.regions.current_failures().map(|(id, _)| id));
                inputs.reconnecting.extend((contact == Contact::Awaited).then(|| node.pool(&key)));
                if contact == Contact::Heard && !reports.copies().is_empty() {
                    max_lag_ms = reports.max_lag_ms().max(max_lag_ms);
                }
                let presence = presence(&node, contact).unwrap_or_else(|| {
                    let since = absent_before.get(&key).copied().unwrap_or(now);
                    self.absent_since.insert(key, since);
                    let is_awaited = now.since(since) < cx.balance_timing.follower_replace_after;
                    if is_awaited || candidate.is_restarting { Presence::Absent } else { Presence::Expired }
                });
                let ready_at = node.history.uptime().ready_at(cx.balance_timing.delay);
                let mut host = Host::new(candidate, presence);
                host.is_drained = view::is_drained_by_operator(cx, &key);
                host.is_balanced = host.candidate.is_balanced && now >= ready_at;
                hosts.push(host);
            }
            inputs.hosts.insert(cluster, hosts);
        }
        leader.metrics().follower_lag.set(Duration::from_millis(max_lag_ms).as_secs_f64());
        inputs
    }

    /// Sends the instructions of a pass, and starts its transactions.
    fn apply(&mut self, cx: &mut Context, inputs: Inputs, result: PassResult, now: BootTime) {
        let PassResult {
            changes,
            abandoned,
            stranded,
            census,
            differences,
            unrouted,
            leaderless,
            is_waiting,
        } = result;
        let is_settled = changes.is_empty() && differences.is_empty() && unrouted.is_empty() && !is_waiting;
        (self.settled, self.unrouted) = (is_settled.then_some(inputs), unrouted);
        self.avoided.extend(abandoned.into_iter().map(|copy| (copy, now + FAILED_COPY_BACKOFF)));
        cx.followers.stranded = stranded;
        cx.leader.followers().placements().set_writerless(leaderless);
        self.warning.update(&cx.leader, census, now);
        self.instructor.send(cx, differences, now);
        self.is_busy = !changes.is_empty() && now >= self.retry_timer.until();
        if self.is_busy {
            let leader = Arc::clone(&cx.leader);
            self.writes.spawn(&cx.leader, async move {
                let stored = leader.followers().change_placements(&changes).await;
                if let Err(error) = &stored {
                    tracing::warn!(term = %leader.leadership().term(), %error, "failed to store the placement of followers; retrying");
                }
                stored.is_ok()
            });
        }
    }
}

/// Returns whether a connected datanode can keep copies, or `None` if the datanode is absent.
fn presence(node: &Node, contact: Contact) -> Option<Presence> {
    let is_working = !node.process.is_leaving() && node.health.vitals().fitness() != Fitness::Impaired;
    match node.process.takes_followers().filter(|_| contact == Contact::Heard)? {
        true => is_working.then_some(Presence::Present),
        false => Some(Presence::Unsupported),
    }
}
