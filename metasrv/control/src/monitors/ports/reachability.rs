//! Probes the advertised port of every datanode that sends heartbeats, to find addresses that clients cannot reach.
//!
//! A port that never worked is only reported, because a firewall may block the leader alone. A port that has
//! worked and then fails five probes makes its datanode impaired ([`metasrv_core::impairment`]).
//!
//! A datanode that has stopped is probed twice more. If its port is still open, a proxy is in front of it, and
//! no probe can detect its crash. That result is only shown to operators.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::event_kind::EventKind;
use metasrv_core::detector::Health;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::impairment::DECISIVE_RUN;
use metasrv_core::time::BootTime;
use metasrv_store::schema::event::node_event;

use super::{IDLE_PROBE_INTERVAL, MAX_PROBES, ProbeOutcome, has_stream, probe_within_timeout};
use crate::context::Context;
use crate::context::tasks::Tasks;
use metasrv_leader::Node;

/// Interval between searches for due probes. With [`MAX_PROBES`], it limits the rate to 128 probes per second,
/// so a fleet of more than 1,280 datanodes is probed less often.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between probes after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The schedule and the running tasks of routine port probes.
#[derive(Default)]
pub struct ReachabilityProber {
    next_scan: BootTime,
    tasks: Tasks<ProbeResult>,
}

/// The port of one datanode process.
struct Target {
    node: NodeKey,
    process: Option<Incarnation>,
    addr: String,
}

struct ProbeResult {
    target: Target,
    began: BootTime,
    /// Whether the datanode was sending heartbeats when the probe began.
    was_serving: bool,
    outcome: ProbeOutcome,
    timed_out: bool,
}

impl ReachabilityProber {
    /// Applies the results of finished probes, and starts those that are due. A probe ends before the next scan.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        for result in self.tasks.take_results() {
            apply(cx, result, now);
        }
        if now < self.next_scan {
            return;
        }
        self.next_scan = now + SCAN_INTERVAL;
        let datanodes = cx.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode);
        let due = datanodes.filter(|entry| match has_stream(entry) {
            true => entry.write_health.next_probe_at <= now && is_serving(cx, entry, now),
            false => {
                entry.port_evidence.needs_absence_probe(entry.holder.current()) && has_stopped(cx, entry, now)
            }
        });
        // Ports that have begun to fail go first, and then those that have waited longest.
        let priority = |node: &Node| (!is_retried(node), node.write_health.next_probe_at);
        let mut due: Vec<_> = due.map(|entry| (priority(&entry), *entry.key())).collect();
        due.sort_unstable();
        for (_, node) in due.into_iter().take(MAX_PROBES) {
            let Some(mut entry) = cx.leader.nodes().get_mut(&node) else { continue };
            let was_serving = has_stream(&entry);
            // A datanode that returns is probed at once, which revokes the result of a false absence.
            entry.write_health.next_probe_at = if was_serving { now + IDLE_PROBE_INTERVAL } else { now };
            let target = Target { node, process: entry.holder.current(), addr: entry.addr.clone() };
            let peers = cx.peers.clone();
            self.tasks.spawn(&cx.leader, async move {
                let result = probe_within_timeout(&peers, &target.addr).await;
                let (Ok(outcome) | Err(outcome)) = result;
                ProbeResult { target, began: now, was_serving, outcome, timed_out: result.is_err() }
            });
        }
    }
}

/// Returns whether the datanode should be listening. One that is shutting down may have closed its port.
fn is_serving(cx: &Context, node: &Node, now: BootTime) -> bool {
    !node.is_leaving && cx.leader.contact(node, now) == Contact::Heard
}

/// Returns whether the datanode's process seems to have exited: its stream has ended, and it has not reconnected.
fn has_stopped(cx: &Context, node: &Node, now: BootTime) -> bool {
    let nodes = cx.leader.nodes();
    !has_stream(node) && !matches!(nodes.health(node, &nodes.silence_clock(), now), Health::Alive)
}

/// Returns whether the port is probed every second: it fails, and has either worked before or just begun to fail.
fn is_retried(node: &Node) -> bool {
    let vitals = &node.write_health.vitals;
    vitals.probes().failed && (vitals.port_has_worked() || vitals.probes().count < DECISIVE_RUN)
}

fn apply(cx: &Context, result: ProbeResult, now: BootTime) {
    let ProbeResult { target: Target { node, process, addr }, began, was_serving, outcome, timed_out } =
        result;
    let leader = &cx.leader;
    let Some(mut entry) = leader.nodes().get_mut(&node) else { return };
    if entry.holder.current() != process || entry.addr != addr {
        return;
    }
    let failed = matches!(outcome, ProbeOutcome::Refused | ProbeOutcome::NoConnection);
    if !was_serving && has_stopped(cx, &entry, now) {
        match outcome {
            ProbeOutcome::Refused => entry.port_evidence.record_refusal(process),
            _ => entry.port_evidence.record_absence_probe(process, !failed && !timed_out),
        }
    }
    if !was_serving || !is_serving(cx, &entry, now) {
        return;
    }
    let evidence = &mut *entry.port_evidence;
    evidence.record_presence(process);
    if !failed {
        evidence.responds = evidence.responds.max(Some(outcome == ProbeOutcome::Responded));
    }
    let was_unreachable = entry.write_health.is_port_unreachable();
    entry.write_health.vitals.record_probe(failed, began);
    if is_retried(&entry) {
        entry.write_health.next_probe_at = began + RETRY_INTERVAL;
    }
    if entry.write_health.vitals.is_failing() {
        leader.nodes().request_health_review();
    }
    let is_unreachable = entry.write_health.is_port_unreachable();
    drop(entry);
    if is_unreachable {
        let what = format!("the datanode sends heartbeats, but the leader cannot connect to {addr}");
        leader.raise_condition(Kind::PortUnreachable, &node.to_string(), &what, now);
        if !was_unreachable {
            leader.writer().queue_rate_limited(node_event(EventKind::PortUnreachable, &node, &what), now);
        }
    } else if was_unreachable {
        leader.metrics().found.clear(Kind::PortUnreachable, &node.to_string());
    }
}
