//! A change of an order on its way to the store, with the history of it; and the operator's answer once that is certain.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_core::verdict::Contact;
use metasrv_proto::admin::{
    AnnounceRestartResponse, CordonNodeResponse, DecommissionNodeResponse, GetFailoverResponse, StoredEvent,
};

use super::record::put;
use super::{Change, OperatorSettings, Subject, What, departed};
use crate::clock::wall_clock_ms;
use crate::control::commands::{answer, failover_state};
use crate::control::{Control, Done as LoopDone, commands};
use crate::leader::{ControlError, RelocateError, Reply};
use crate::schema::event;
use crate::schema::keys::Keys;
use crate::store::fenced::{CommitError, Write};

/// A change has ended.
#[derive(Debug)]
pub struct Done(Box<Ended>);

#[derive(Debug)]
struct Ended {
    change: Change,
    outcome: Result<i64, RelocateError>,
    told: Told,
    answer: Answer,
}

/// Who hears of a change.
#[derive(Clone, Debug)]
pub enum Told {
    /// The history and the log: somebody wanted it, or should know of it.
    History(StoredEvent),
    /// The log: an order's time is over.
    Log(StoredEvent),
    /// Nobody: what is wanted stays the same.
    Nobody,
}

impl Told {
    fn event(&self) -> Option<&StoredEvent> {
        match self {
            Told::History(event) | Told::Log(event) => Some(event),
            Told::Nobody => None,
        }
    }

    fn history(&self) -> Vec<StoredEvent> {
        match self {
            Told::History(event) => vec![event.clone()],
            Told::Log(_) | Told::Nobody => Vec::new(),
        }
    }
}

/// Who waits for a change, and for what.
#[derive(Debug)]
pub enum Answer {
    /// Nobody.
    Nobody,
    /// Of a cordon.
    Cordon(Reply<CordonNodeResponse>),
    /// Of a node that is forgotten.
    Decommission(Reply<DecommissionNodeResponse>),
    /// Of a restart, which lasts until then by the wall clock.
    Restart(Reply<AnnounceRestartResponse>, u64),
    /// Of a pause and the like.
    Failover(Reply<GetFailoverResponse>),
}

/// Commits a change beside the loop.
pub fn begin(control: &mut Control, (write, change): (Write, Change), told: Told, answer: Answer) {
    let leader = Arc::clone(&control.leader);
    let events = told.history();
    control.work.spawn(async move {
        let outcome = leader.change_routes(&[], vec![write], events).await;
        LoopDone::Order(Done(Box::new(Ended { change, outcome, told, answer })))
    });
}

/// Commits that a node is forgotten, and with it what is wanted of it.
pub fn begin_to_forget(
    control: &mut Control,
    node: NodeKey,
    (write, change): (Write, Change),
    told: Told,
    answer: Answer,
) {
    let leader = Arc::clone(&control.leader);
    let events = told.history();
    control.work.spawn(async move {
        let outcome = leader.decommission(&node, write, events).await;
        LoopDone::Order(Done(Box::new(Ended { change, outcome, told, answer })))
    });
}

/// A change has ended: what is in memory follows, and the operator is told.
pub fn done(control: &mut Control, done: Done) {
    let Ended { change, outcome, told, answer } = *done.0;
    let term = control.leader.term();
    let (kind, cluster_id, node_id, why) = match told.event() {
        Some(event) => (event.kind.as_str(), event.cluster_id, event.node_id, event.why.as_str()),
        None => ("", 0, 0, ""),
    };
    let result = match outcome {
        Ok(revision) => {
            if !kind.is_empty() {
                tracing::info!(%term, event = kind, cluster_id, node_id, reason = why, "an order is committed");
            }
            control.orders.committed(change, revision);
            control.assessed = Default::default();
            Ok(())
        }
        Err(error) => {
            tracing::warn!(%term, event = kind, cluster_id, node_id, %error, "an order is not committed");
            let now = control.leader.clock().now();
            match &error {
                RelocateError::Commit(CommitError::Conflict { found }) => {
                    // The order's record is the first of what was written.
                    let found = found.first().and_then(Option::as_ref);
                    control.orders.overtaken(change, found, now, wall_clock_ms());
                }
                _ => control.orders.failed(change, now),
            }
            Err(commands::not_done(error))
        }
    };
    conclude(control, answer, result);
}

/// Tells the operator what became of it.
fn conclude(control: &mut Control, waiting: Answer, result: Result<(), ControlError>) {
    match waiting {
        Answer::Nobody => {}
        Answer::Cordon(reply) => answer(reply, result.map(|()| CordonNodeResponse {})),
        Answer::Decommission(reply) => answer(reply, result.map(|()| DecommissionNodeResponse {})),
        Answer::Restart(reply, until_ms) => {
            answer(reply, result.map(|()| AnnounceRestartResponse { until_ms }));
        }
        Answer::Failover(reply) => {
            control.failover.plan_anew();
            answer(reply, result.map(|()| failover_state(control, None)));
        }
    }
}

/// Lets commands go on that waited for a record, tells the brake what is wanted, has the record of a restart whose time is over go,
/// and the others say how much is left.
pub fn turn(control: &mut Control, now: BootTime) {
    for command in control.orders.ready() {
        commands::handle(control, command);
    }
    let leader = &control.leader;
    // A process is recorded a moment before it is heard: that moment is a part of its restart.
    let back =
        |node: &NodeKey| leader.nodes().get(node).filter(|it| leader.contact(it, now) != Contact::Silent);
    control.orders.end_restarts(|node| Some(back(node)?.holder.current()?.epoch), now);
    control.orders.apply_to(&mut control.brake, now);
    if let Some((node, write)) = control.orders.outlived(control.leader.keys(), now) {
        begin(control, write, Told::Log(event::restart_over(&node)), Answer::Nobody);
    }
    if let Some(write) = control.orders.renewal(control.leader.keys(), now, wall_clock_ms()) {
        begin(control, write, Told::Nobody, Answer::Nobody);
    }
    departed::turn(control, now);
}

/// Time from one writing to the next. A change of leader prolongs an order by no more than this; and a thousand announced restarts are a
/// hundred small writes a second.
const EVERY: Duration = Duration::from_secs(10);

impl OperatorSettings {
    /// An order that ends by itself, and of which it was not written lately how much is left. An attempt that fails is not made again
    /// at once: it waits for its next turn.
    pub(super) fn renewal(&mut self, keys: &Keys, now: BootTime, wall_ms: u64) -> Option<(Write, Change)> {
        let is_due = |until: BootTime, told_at: Option<BootTime>| {
            now < until && told_at.is_none_or(|told_at| now.since(told_at) >= EVERY)
        };
        let failover = &self.failover;
        if is_due(failover.paused_until.max(failover.resumed_until), failover.told_at)
            && !self.is_changing(Subject::Failover)
        {
            self.failover.told_at = Some(now);
            let mut order = self.failover.clone();
            order.record = order.at(now, wall_ms);
            let write = put(keys.failover_order(), &order.record, order.revision);
            return Some((write, self.begin(What::Failover(order))));
        }
        let due = self.nodes.iter().find(|(node, order)| {
            is_due(order.restarting_until, order.told_at) && !self.is_changing(Subject::Node(**node))
        });
        let node = due.map(|(node, _)| *node)?;
        let known = self.nodes.get_mut(&node)?;
        known.told_at = Some(now);
        let mut order = known.clone();
        order.record = order.at(now, wall_ms);
        let write = put(keys.node_order(&node), &order.record, order.revision);
        Some((write, self.begin(What::Node(node, Some(order)))))
    }
}
