//! Keeps the operator settings current: ends, renews and deletes them, and removes datanodes that have left.
//!
//! | datanode | action |
//! | --- | --- |
//! | decommissioned | its setting stays, so that it is cordoned if it returns; beyond 1,000 the oldest setting is deleted |
//! | decommissioned, and sends heartbeats again | an event is recorded, and it stays cordoned until `node uncordon` |
//! | no regions, settings or connection, and silent for a day | its records are deleted, as by `node decommission` |
//! | an automatic id, no regions or connection, and exited or lost | its records and its setting are deleted at once |
//!
//! The automatic removal serves fleets whose machines come and go with new ids, where no operator
//! decommissions each one.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::detector::{Health, SilenceClock};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::time::BootTime;
use metasrv_store::schema::event;
use metasrv_store::store::fenced::Write;

use crate::context::Context;
use crate::context::settings::{
    self, ChangeOrigin, CommitResult, MAX_CHANGES_PER_CHECK, ReportTarget, SettingChange, SettingSubject,
};
use crate::context::tasks::Tasks;
use metasrv_leader::Node;

/// Interval between checks for decommissioned datanodes that have returned. Such a datanode is cordoned in
/// the meantime too.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between sweeps for departed datanodes. A sweep walks all nodes and is not urgent.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Silence after which a datanode without regions is removed. Measured by wall clock, because it spans terms.
/// With a wrong clock an empty datanode may be removed early, and then joins as a new one.
const DEPARTED_AFTER: Duration = Duration::from_secs(24 * 3_600);

/// Time for which this leader must itself have seen a datanode as lost before removing it. After a long power
/// outage all datanodes have been silent for days, but will return.
const MIN_OBSERVED_LOSS: Duration = Duration::from_secs(600);

/// The schedule and the transactions of the upkeep.
#[derive(Default)]
pub struct SettingsUpkeep {
    check_at: BootTime,
    sweep_at: BootTime,
    /// Transactions in flight. A transaction that only removes datanodes returns `None`.
    pub(crate) tasks: Tasks<Option<CommitResult>>,
}

impl SettingsUpkeep {
    /// Applies the changes that were committed.
    pub fn collect(&mut self, cx: &mut Context) {
        for result in self.tasks.take_results().into_iter().flatten() {
            // A failure is logged, and a later tick retries the change.
            let _ = result.apply(&mut cx.settings, &cx.leader);
        }
    }

    /// Ends finished restarts, passes a pause to the brake, and starts the writes that are due.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) {
        let leader = &cx.leader;
        // A process is recorded just before its first heartbeat counts. That moment still belongs to its
        // restart.
        let back = |node: &NodeKey| {
            leader.nodes().get(node).filter(|it| leader.nodes().contact(it, now) != Contact::Silent)
        };
        cx.settings.end_restarts(|node| Some(back(node)?.process.current()?.epoch), now);
        cx.settings.apply_to(&mut cx.brake, now);
        if let Some((node, change)) = cx.settings.remove_expired(cx.leader.writer().keys(), now) {
            self.commit(cx, change, ReportTarget::Log(event::restart_over(&node)));
        }
        if let Some(change) = cx.settings.next_renewal(cx.leader.writer().keys(), now, wall_clock_ms()) {
            self.commit(cx, change, ReportTarget::Nowhere);
        }
        if now >= self.check_at {
            self.check_at = now + CHECK_INTERVAL;
            self.readmit_returned(cx, now);
            self.remove_automatic(cx);
            for node in cx.settings.excess_decommissioned() {
                if let Some(change) = cx.settings.delete_node_setting(cx.leader.writer().keys(), node) {
                    self.commit(cx, change, ReportTarget::Nowhere);
                }
            }
        }
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.remove_departed(cx, now);
        }
    }

    fn commit(&mut self, cx: &Context, change: (Write, SettingChange), report: ReportTarget) {
        let commit = settings::commit(Arc::clone(&cx.leader), change, report);
        self.tasks.spawn(&cx.leader, async move { Some(commit.await) });
    }

    fn readmit_returned(&mut self, cx: &mut Context, now: BootTime) {
        let nodes = cx.leader.nodes();
        let is_back = |node: &NodeKey| nodes.get(node).is_some_and(|entry| entry.liveness.is_seen());
        let back = cx.settings.all_decommissioned().map(|(_, node)| node).filter(is_back);
        let back: Vec<NodeKey> = back.take(MAX_CHANGES_PER_CHECK).collect();
        for node in back {
            let reason = "reconnected after it was decommissioned";
            let origin =
                ChangeOrigin { reason, term: cx.leader.leadership().term(), now, wall_ms: wall_clock_ms() };
            let Some(change) = cx.settings.mark_returned(cx.leader.writer().keys(), node, origin) else {
                continue;
            };
            tracing::warn!(
                term = %cx.leader.leadership().term(), %node,
                "a decommissioned datanode has reconnected; to give it regions, run `metactl node uncordon {}`",
                metasrv_leader::node_arguments(&node)
            );
            self.commit(
                cx,
                change,
                ReportTarget::History(event::node_returned(
                    &node,
                    &format!(
                        "the datanode was decommissioned, and gets no regions until you run `metactl node uncordon {}`",
                        metasrv_leader::node_arguments(&node)
                    ),
                )),
            );
        }
    }

    fn remove_departed(&mut self, cx: &Context, now: BootTime) {
        let (listening, wall_ms) = (cx.leader.nodes().silence_clock(), wall_clock_ms());
        let nodes = cx.leader.nodes().iter();
        let candidates = nodes.filter(|entry| is_departed(cx, entry.key(), entry, &listening, now, wall_ms));
        let departed: Vec<NodeKey> =
            candidates.map(|entry| *entry.key()).take(cx.leader.writer().batch_size()).collect();
        if departed.len() == cx.leader.writer().batch_size() {
            // More datanodes may be due for removal, so sweep again soon.
            self.sweep_at = now + CHECK_INTERVAL;
        }
        self.remove(cx, departed);
    }

    fn remove_automatic(&mut self, cx: &mut Context) {
        let mut gone = cx.pools.take_departed();
        gone.retain(|key| is_unused(cx, key) && !cx.settings.is_changing(SettingSubject::Node(*key)));
        gone.truncate(cx.leader.writer().batch_size().min(MAX_CHANGES_PER_CHECK));
        // The setting goes first, because no later check would find it.
        let (set, unset) =
            gone.into_iter().partition::<Vec<_>, _>(|key| cx.settings.node_record(key).is_some());
        for node in set {
            if let Some(change) = cx.settings.delete_node_setting(cx.leader.writer().keys(), node) {
                self.commit(cx, change, ReportTarget::Nowhere);
            }
        }
        self.remove(cx, unset);
    }

    fn remove(&mut self, cx: &Context, departed: Vec<NodeKey>) {
        if departed.is_empty() {
            return;
        }
        let leader = Arc::clone(&cx.leader);
        self.tasks.spawn(&cx.leader, async move {
        if let Err(error) = leader.registrar().remove_departed(&departed).await {
            tracing::warn!(term = %leader.leadership().term(), %error, "failed to remove silent nodes that have no regions; retrying later");
        }
None
    });
    }
}

fn is_departed(
    cx: &Context,
    key: &NodeKey,
    node: &Node,
    listening: &SilenceClock,
    now: BootTime,
    wall_ms: u64,
) -> bool {
    let silent = Duration::from_millis(wall_ms.saturating_sub(node.liveness.last_activity_ms()));
    let decommissioned = cx.settings.is_decommissioned(key);
    key.role == Role::Datanode
        && node.regions.is_empty()
        && (silent >= DEPARTED_AFTER || decommissioned)
        && (decommissioned || cx.settings.node_record(key).is_none())
        && matches!(cx.leader.nodes().health(node, listening, now), Health::Lost { since } if now.since(since) >= MIN_OBSERVED_LOSS)
        && is_unused(cx, key)
}

fn is_unused(cx: &Context, key: &NodeKey) -> bool {
    !cx.mailbox.pushers().is_connected(key) && !cx.claims.is_draining(key) && cx.claims.incoming(key) == 0
}
