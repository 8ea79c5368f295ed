//! Probes the advertised port of every datanode that sends heartbeats, to find addresses that clients cannot reach.
//!
//! A probe connects as a client would, and verifies the certificate of a port with TLS. Five failed probes make a
//! datanode impaired, unless a firewall may block the leader alone ([`PortSurvey`]).
//!
//! A datanode that has stopped is probed twice more. If its port is still open, a proxy is in front of it, and
//! no probe can detect its crash. That result is only shown to operators.
//!
//! While a brake holds the regions of a silent datanode, its port is probed routinely. The brake does not wait long for
//! one that keeps refusing connections.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::event_kind::EventKind;
use metasrv_core::detector::Health;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, Incarnation, NodeKey};
use metasrv_core::impairment::{DECISIVE_RUN, PortSurvey};
use metasrv_core::time::BootTime;
use metasrv_store::schema::event::node_event;

use super::{MAX_PROBES, PROBE_TIMEOUT, Probe, ProbeOutcome, ProbeStart, probe_within};
use crate::context::Context;
use crate::context::tasks::Tasks;
use metasrv_leader::{Leader, Node, PortCheck};

/// Interval between searches for due probes. With [`MAX_PROBES`], it limits the rate to 128 probes per second.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The longest such interval that keeps up with [`PROBE_INTERVAL_PER_NODE`].
const MAX_SCAN_INTERVAL: Duration = PROBE_INTERVAL_PER_NODE.saturating_mul(MAX_PROBES as u32);

/// Interval between probes of a port that works. A dead port is then in the verdict within 15 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum interval between probes of a port that works, for each datanode of the fleet. A probe costs as much as
/// three heartbeats, so a fleet of more than 200 datanodes is probed less often.
const PROBE_INTERVAL_PER_NODE: Duration = Duration::from_millis(25);

/// Time limit of a probe of a datanode that sends heartbeats. A busy process must not fail it.
const SERVING_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between probes after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The schedule and the running tasks of routine port probes.
#[derive(Default)]
pub struct ReachabilityProber {
    next_scan: BootTime,
    /// The ports of each cluster at the last scan.
    surveys: BTreeMap<ClusterId, PortSurvey>,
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
    began: ProbeStart,
    /// Whether the datanode was sending heartbeats when the probe began.
    was_serving: bool,
    probe: Probe,
}

impl ReachabilityProber {
    /// Applies the results of finished probes, and starts those that are due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        for result in self.tasks.take_results() {
            let survey = self.surveys.entry(result.target.node.cluster).or_default();
            apply(cx, result, survey, now);
        }
        if now < self.next_scan || cx.leader.pacing().is_shedding() {
            return;
        }
        self.next_scan = now + cx.leader.nodes().walk_interval(SCAN_INTERVAL).min(MAX_SCAN_INTERVAL);
        self.surveys.clear();
        let datanodes = cx.leader.nodes().datanodes();
        let due = datanodes.filter(|entry| {
            let survey = self.surveys.entry(entry.key().cluster).or_default();
            survey.add(entry.health.vitals(), entry.liveness.has_stream(), now);
            match entry.liveness.has_stream() {
                true => entry.health.next_probe_at() <= now && is_serving(&cx.leader, entry, now),
                false => {
                    (entry.liveness.port_evidence().needs_absence_probe(entry.process.current())
                        || (entry.health.next_probe_at() <= now && is_awaited(cx, entry.key(), entry)))
                        && has_stopped(&cx.leader, entry, now)
                }
            }
        });
        // Ports that have begun to fail go first, and then those that have waited longest.
        let priority = |node: &Node| (!is_retried(node), node.health.next_probe_at());
        let mut due: Vec<_> = due.map(|entry| (priority(&entry), *entry.key())).collect();
        if due.len() > MAX_PROBES {
            due.select_nth_unstable(MAX_PROBES);
        }
        let nodes = u32::try_from(cx.leader.nodes().len()).unwrap_or(u32::MAX);
        let interval = PROBE_INTERVAL_PER_NODE.saturating_mul(nodes).max(PROBE_INTERVAL);
        for (_, node) in due.into_iter().take(MAX_PROBES) {
            let Some(mut entry) = cx.leader.nodes().lock(&node) else { continue };
            let was_serving = entry.liveness.has_stream();
            // A datanode that returns from a short absence is probed at once, which revokes the result of a false one.
            let is_routine = was_serving || is_awaited(cx, &node, &entry);
            entry.schedule_probe(if is_routine { now + interval } else { now });
            let target =
                Target { node, process: entry.process.current(), addr: entry.labels.addr().to_owned() };
            let (peers, began) = (cx.peers.clone(), ProbeStart::new(&cx.leader, now));
            self.tasks.spawn(&cx.leader, async move {
                // The probe of a stopped datanode must end before the next scan, which would repeat it.
                let limit = if was_serving { SERVING_TIMEOUT } else { PROBE_TIMEOUT };
                let probe = probe_within(&peers, &target.addr, limit).await;
                ProbeResult { target, began, was_serving, probe }
            });
        }
    }
}

/// Returns whether the datanode should be listening. One that is shutting down may have closed its port.
fn is_serving(leader: &Leader, node: &Node, now: BootTime) -> bool {
    !node.process.is_leaving() && leader.nodes().contact(node, now) == Contact::Heard
}

/// Returns whether the datanode's process seems to have exited: its stream has ended, and it has not reconnected.
fn has_stopped(leader: &Leader, node: &Node, now: BootTime) -> bool {
    let nodes = leader.nodes();
    !node.liveness.has_stream() && !matches!(nodes.health(node, &nodes.silence_clock(), now), Health::Alive)
}

/// Returns whether a brake may hold the regions of a datanode whose port a leader has reached before.
fn is_awaited(cx: &Context, key: &NodeKey, node: &Node) -> bool {
    node.health.vitals().port_was_reached()
        && !node.regions.is_empty()
        && !node.is_dead()
        && cx.pools.brake(&node.pool(key)).is_some_and(|brake| brake.is_engaged())
}

/// Returns whether the port is probed every second: it fails, and that either counts or has just begun.
fn is_retried(node: &Node) -> bool {
    let vitals = node.health.vitals();
    vitals.probes().failed && (vitals.is_failing() || vitals.probes().count < DECISIVE_RUN)
}

fn apply(cx: &Context, result: ProbeResult, survey: &mut PortSurvey, now: BootTime) {
    let ProbeResult { target: Target { node, process, addr }, began, was_serving, probe } = result;
    let Probe { outcome, timed_out, is_verified, expiry, tls_error } = probe;
    let leader = &cx.leader;
    if timed_out && began.is_late(leader, now) {
        return;
    }
    let ProbeStart(began, _) = began;
    let Some(mut entry) = leader.nodes().lock(&node) else { return };
    if entry.process.current() != process || entry.labels.addr() != addr {
        return;
    }
    let failed = matches!(outcome, ProbeOutcome::Refused | ProbeOutcome::NoConnection);
    if !was_serving && has_stopped(&cx.leader, &entry, now) {
        entry.record_absence_probe((outcome != ProbeOutcome::Refused).then_some(!failed && !timed_out));
    }
    if !was_serving || !is_serving(&cx.leader, &entry, now) {
        return;
    }
    let was_unreachable = entry.health.is_port_unreachable();
    let has_responded = (!failed).then_some(outcome == ProbeOutcome::Responded);
    let expects_tls = entry.labels.port_has_tls() && cx.peers.tls().is_some();
    let check = PortCheck { began, has_responded, is_verified, expects_tls, tls_error };
    entry.record_port_check(check, survey, now);
    let is_rejected = !entry.health.certificate_error().is_empty();
    if is_retried(&entry) {
        entry.schedule_probe(began + RETRY_INTERVAL);
    }
    if entry.health.vitals().is_failing() {
        leader.nodes().request_health_review();
    }
    let is_unreachable = entry.health.is_port_unreachable() && (is_rejected || !survey.shows_firewall());
    let failure = if is_unreachable { entry.describe_port_failure() } else { String::new() };
    drop(entry);
    if expiry.is_some() {
        leader.metrics().found.check_expiry(&node.to_string(), expiry, now);
    }
    if is_unreachable {
        let doubt = if is_rejected || survey.reaches_a_port {
            ""
        } else {
            ". It reaches no other datanode either, so it cannot tell whether clients do"
        };
        let what = format!("the datanode sends heartbeats, but {failure}{doubt}");
        leader.metrics().found.raise(Kind::PortUnreachable, &node.to_string(), &what, now);
        if !was_unreachable {
            leader.writer().queue_rate_limited(node_event(EventKind::PortUnreachable, &node, &what), now);
        }
    } else if was_unreachable {
        leader.metrics().found.clear(Kind::PortUnreachable, &node.to_string());
    }
}
