//! The evidence that a node is alive: its heartbeats, its UDP renewals, and the probes of its port.

use std::time::Duration;

use metasrv_core::detector::{Heartbeats, SilenceClock};
use metasrv_core::id::Incarnation;
use metasrv_core::time::BootTime;
use metasrv_core::udp_renewal;
use metasrv_core::udp_renewal::SilenceAction;

use super::port::{PortEvidence, ProbeState};
use super::sparse::Sparse;

/// Collects the evidence from which a node is judged alive or lost.
#[derive(Default)]
pub struct Liveness {
    heartbeats: Option<Heartbeats>,
    port: ProbeState,
    lost_event: Option<u64>,
    is_seen: bool,
    /// The UDP renewal session of the node's heartbeat stream.
    udp_session: Option<udp_renewal::Session>,
    last_activity_ms: u64,
    heartbeat_count: u64,
    port_evidence: Sparse<PortEvidence>,
    trusted_until: BootTime,
}

impl Liveness {
    readers! {
        /// Whether the node has sent a heartbeat in this term.
        is_seen: bool,
        /// The number of the node's heartbeats in this term.
        heartbeat_count: u64,
        /// The wall-clock time of the last heartbeat, in milliseconds.
        last_activity_ms: u64,
        /// The result of the last probe of the node's port.
        port: ProbeState,
        /// The observed behaviour of the port. For display only.
        port_evidence: &PortEvidence,
        /// The id of the event that reported the node as lost, until the node returns.
        lost_event: Option<u64>,
    }

    /// Returns the heartbeat arrivals in this term. `None` if the node is no datanode, or has sent none yet.
    pub fn heartbeats(&self) -> Option<&Heartbeats> {
        self.heartbeats.as_ref()
    }

    /// Returns whether the datanode has an open heartbeat stream.
    pub fn has_stream(&self) -> bool {
        self.heartbeats().is_some_and(Heartbeats::has_stream)
    }

    /// Returns whether a heartbeat of the datanode is overdue.
    pub fn is_overdue(&self, listening: &SilenceClock, now: BootTime) -> bool {
        self.heartbeats().is_some_and(|heartbeats| heartbeats.is_overdue(listening, now))
    }

    /// Returns whether silence shorter than a lease must not mark the node as lost, because it has just received
    /// regions from a datanode that was marked that way.
    pub fn is_trusted(&self, now: BootTime) -> bool {
        now < self.trusted_until
    }

    /// Loads what an earlier leader has observed.
    pub(super) fn inherit(&mut self, last_activity_ms: u64, port: ProbeState) {
        (self.last_activity_ms, self.port) = (last_activity_ms, port);
    }

    /// Counts a heartbeat of a node of any role. Returns whether it is the first in this term.
    pub(crate) fn count_heartbeat(&mut self, wall_ms: u64) -> bool {
        (self.last_activity_ms, self.heartbeat_count) = (wall_ms, self.heartbeat_count.saturating_add(1));
        !std::mem::replace(&mut self.is_seen, true)
    }

    /// Records the arrival of a datanode's heartbeat, which refutes a failed probe.
    pub(crate) fn record_arrival(&mut self, interval: Duration, listening: &SilenceClock, now: BootTime) {
        let known = self.heartbeats.get_or_insert_with(|| Heartbeats::new(interval, listening));
        known.arrived(interval, listening, now);
        self.port = match self.port {
            ProbeState::Refusing(_) => ProbeState::Unknown,
            ProbeState::Unresponsive(_) => ProbeState::Responsive,
            port => port,
        };
    }

    /// Records the end of the heartbeat stream, and with it that of its UDP session.
    pub(crate) fn record_disconnect(&mut self) {
        self.udp_session = None;
        self.heartbeats.iter_mut().for_each(Heartbeats::stream_ended);
    }

    /// Forgets the probes of the node's previous address.
    pub(crate) fn record_new_address(&mut self) {
        (self.port, self.port_evidence) = (ProbeState::Unknown, Sparse::default());
    }

    /// Forgets the probes and the loss of the node's previous process.
    pub(super) fn record_restart(&mut self) {
        (self.port, self.lost_event) = (ProbeState::Unknown, None);
    }

    /// Records the event that has reported the node as lost, or with `None` its return.
    pub(super) fn record_presence(&mut self, lost_event: Option<u64>) {
        self.lost_event = lost_event;
    }

    pub(super) fn trust_until(&mut self, until: BootTime) {
        self.trusted_until = until;
    }

    /// Records what a probe of the port of `process` has shown. Returns the previous state.
    pub(super) fn record_probe(&mut self, process: Option<Incarnation>, port: ProbeState) -> ProbeState {
        if matches!(port, ProbeState::Refusing(_)) {
            self.port_evidence.record_refusal(process);
        }
        std::mem::replace(&mut self.port, port)
    }

    /// Records a probe of a process whose heartbeats have stopped. `is_open` is `None` for a refusal.
    pub(super) fn record_absence_probe(&mut self, process: Option<Incarnation>, is_open: Option<bool>) {
        match is_open {
            None => self.port_evidence.record_refusal(process),
            Some(is_open) => self.port_evidence.record_absence_probe(process, is_open),
        }
    }

    /// Records a probe of a process that sends heartbeats. `has_responded` is `None` if it got no connection.
    pub(super) fn record_serving_probe(&mut self, process: Option<Incarnation>, has_responded: Option<bool>) {
        self.port_evidence.record_presence(process);
        self.port_evidence.responds = self.port_evidence.responds.max(has_responded);
    }

    /// Replaces the UDP session of the node's previous stream.
    pub(crate) fn start_session(&mut self, session: Option<udp_renewal::Session>) {
        self.udp_session = session;
    }

    /// Returns the UDP session with this id, to accept a datagram or to change its pace.
    pub(crate) fn session(&mut self, id: u64) -> Option<&mut udp_renewal::Session> {
        self.udp_session.as_mut().filter(|session| session.id == id)
    }

    /// Records a UDP renewal. `next` is the time after which the next one is expected, if any is.
    pub(crate) fn record_datagram(
        &mut self,
        next: Option<Duration>,
        listening: &SilenceClock,
        now: BootTime,
    ) {
        self.heartbeats.iter_mut().for_each(|heartbeats| heartbeats.renewed(next, listening, now));
    }

    /// Passes the state of the UDP timer, if one runs, to `probes`. That returns whether it requests a heartbeat.
    pub(super) fn poll_udp_timer(&mut self, listened: Duration, probes: impl FnOnce(SilenceAction) -> bool) {
        if let Some(timer) = self.heartbeats.as_mut().and_then(Heartbeats::udp_timer)
            && probes(timer.due(listened))
        {
            timer.record_probe(listened);
        }
    }
}
