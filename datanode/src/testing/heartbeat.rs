//! Heartbeat handling of the test metasrv, including injected message loss.

use metasrv_core::detector::Heartbeats;
use metasrv_core::digest::Digest;
use metasrv_core::failover::{ExitProof, Proof, Tenure};
use metasrv_core::id::{Epoch, Incarnation, NodeId, RegionId};
use metasrv_core::incarnation::{AdmissionStatus, Holder, Holds};
use metasrv_core::node_regions::{self, NodeRegions};
use metasrv_core::opening::Openings;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion, RegionWriter};
use metasrv_core::served::DurableState;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{
    Capability, Instruction, OpenRegions, RegionOutcome, RegionStorage, RegionTarget, RenewedSet,
};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{
    Error, HeartbeatRequest, HeartbeatResponse, MailboxMessage, RegionLease, RegionRole, RegionStat,
    ResponseHeader, Role,
};
use metasrv_proto::{PROTOCOL_VERSION, code};
use tokio::sync::mpsc;
use tonic::Status;

use super::followers::NodeFollowers;
use super::leader::Leader;

pub(super) const TERM: u64 = 1;
pub(super) const INSTALLATION: u64 = 0x7e57;

/// The leader's end of a heartbeat stream.
#[derive(Clone)]
pub(super) struct Stream {
    pub id: u64,
    pub responses: mpsc::Sender<Result<HeartbeatResponse, Status>>,
}

/// The injected faults on the connection between the leader and one datanode.
#[derive(Default)]
pub(super) struct Link {
    pub is_cut: bool,
    pub answers_to_lose: u32,
    pub replies_to_lose: u32,
}

#[derive(Default)]
pub(super) struct Node {
    pub addr: String,
    pub storage: RegionStorage,
    pub takes_ranges: bool,
    pub keyspaces: Vec<String>,
    pub is_leaving: bool,
    pub holder: Holder,
    pub certificate: Option<ExitProof>,
    pub heartbeats: Option<Heartbeats>,
    pub stream: Option<Stream>,
    pub regions: NodeRegions<Lease>,
    pub reported_at: Option<BootTime>,
    pub openings: Openings,
    pub given_up: Vec<Tenure>,
    pub followers: NodeFollowers,
}

pub(super) struct Lease {
    pub epoch: Epoch,
    pub granted: Option<BootTime>,
}

impl node_regions::Route for Lease {
    fn epoch(&self) -> Epoch {
        self.epoch
    }
    fn own_grant(&self) -> Option<BootTime> {
        self.granted
    }
    fn grant(&mut self, at: BootTime) {
        self.granted = Some(at);
    }
}

pub(super) fn header() -> ResponseHeader {
    ResponseHeader {
        protocol_version: PROTOCOL_VERSION,
        term: TERM,
        installation: INSTALLATION,
        ..Default::default()
    }
}

impl Leader {
    /// Handles a heartbeat request. Returns `None` if an injected fault drops the request or the response.
    pub fn heartbeat(&mut self, request: &HeartbeatRequest, stream: &Stream) -> Option<HeartbeatResponse> {
        let from = request.header.as_ref()?;
        let id = NodeId(from.member_id);
        let mut header = ResponseHeader { member_id: if id.0 == 0 { stream.id } else { id.0 }, ..header() };
        let mut response = HeartbeatResponse {
            sequence: request.sequence,
            capabilities: request.capabilities.clone(),
            ..Default::default()
        };
        if from.role() == Role::Datanode {
            if self.link(id).is_cut {
                return None;
            }
            let process = Incarnation { epoch: request.node_epoch, nonce: request.incarnation_nonce };
            match (self.identify(id, process, request, stream), request.mailbox_message.as_deref()) {
                (AdmissionStatus::Stale(known_node_epoch), _) => {
                    let err_msg = format!("a newer process of datanode {id} was started");
                    header.error = Some(Error { code: code::STALE_INCARNATION, err_msg, known_node_epoch });
                }
                (_, Some(reply)) => self.handle_reply(id, reply),
                (_, None) => {
                    self.record_followers(id, request, &mut response);
                    response.region_lease = self.renew(id, process, request, &mut response);
                    if should_drop(&mut self.link(id).answers_to_lose) {
                        return None;
                    }
                }
            }
        }
        Some(HeartbeatResponse { header: Some(header), ..response })
    }

    /// Registers the process that sent a heartbeat. A restarted process gets its node's regions under new
    /// epochs, once its predecessor can no longer write.
    fn identify(
        &mut self,
        id: NodeId,
        process: Incarnation,
        request: &HeartbeatRequest,
        stream: &Stream,
    ) -> AdmissionStatus {
        let storage_refuses = self.storage_refuses(id);
        let node = self.nodes.entry(id).or_default();
        let holds = if node.regions.is_empty() || storage_refuses { Holds::Nothing } else { Holds::Regions };
        let standing = node.holder.offer(process, holds, BootTime::ZERO, self.timing.grant_wait(), self.now);
        if let AdmissionStatus::Stale(_) = standing {
            return standing;
        }
        let interval = self.timing.heartbeat_interval;
        let heartbeats = node.heartbeats.get_or_insert(Heartbeats::new(interval, &self.listening));
        heartbeats.arrived(interval, &self.listening, self.now);
        if request.sequence == 1 {
            node.stream = Some(stream.clone());
            node.addr = request.peer.clone().unwrap_or_default().addr;
            node.storage = request.storage.as_deref().cloned().unwrap_or_default();
            // Datanodes that report no storage id share one, as with `metasrv serve --unnamed-storage unnamed`.
            if node.storage.id.is_empty() {
                "unnamed".clone_into(&mut node.storage.id);
            }
            node.keyspaces = request.info.as_ref().map(|info| info.keyspaces.clone()).unwrap_or_default();
            node.takes_ranges = request.capabilities.contains(&Capability::KeyRanges.into());
        }
        if standing == AdmissionStatus::Admissible {
            node.holder.record(process);
            (node.certificate, node.is_leaving) = (None, false);
            for (region, epoch) in Vec::from_iter(node.regions.iter().map(|(region, it)| (*region, it.epoch)))
            {
                self.raise_above(id, region, epoch);
            }
        }
        standing
    }

    fn renew(
        &mut self,
        id: NodeId,
        process: Incarnation,
        request: &HeartbeatRequest,
        response: &mut HeartbeatResponse,
    ) -> Option<RegionLease> {
        let set = request.region_set.as_ref()?;
        let node = self.nodes.get_mut(&id).filter(|node| node.holder.may_be_granted(process))?;
        let stated = Digest { sum: set.digest, count: set.count };
        let listed =
            request.region_stats.iter().map(|stat| (RegionId(stat.region_id), region_from_stat(stat)));
        let closed = set.closed_region_ids.iter().map(|region| (RegionId(*region), None));
        response.list_regions = !match set.complete {
            true => node.regions.listed(process, listed, stated),
            false => {
                node.regions.changed(process, closed.chain(listed.map(|(id, it)| (id, Some(it)))), stated)
            }
        };
        node.reported_at = (!response.list_regions).then_some(self.now);
        for report in &request.served {
            let (region, state) =
                (RegionId(report.region_id), DurableState::new(Epoch(report.epoch), report.position));
            if self.regions.get(&region).is_some_and(|it| (it.led.node, it.led.epoch) == (id, state.epoch)) {
                self.served.insert(region, state);
            }
        }
        let given_up = request.given_up_regions.iter();
        node.given_up = given_up
            .map(|it| Tenure { incarnation: process, region: RegionId(it.region_id), epoch: Epoch(it.epoch) })
            .collect();
        let kept_open = self.migrations.iter().filter(|(_, moving)| moving.stored().keeps_open(id));
        let mut decision =
            node.regions.grant_set(&kept_open.map(|(region, _)| *region).collect(), self.now)?;
        if decision.renewed > 0 {
            node.holder.granted(self.now);
        }
        // `FollowRegions` takes these regions out of the node's set, and keeps their data.
        decision
            .close
            .retain(|it| !self.regions.get(it).is_some_and(|region| region.followers.contains(&id)));
        let mut open = node.openings.next(decision.open, self.timing.heartbeat_interval * 3, self.now);
        // Do not open a region whose data is in another storage, because it would start empty on this node.
        let has_data = |storage: &str| storage.is_empty() || storage == node.storage.id;
        open.retain(|it| self.regions.get(&it.region).is_some_and(|region| has_data(&region.storage)));
        if !open.is_empty() {
            let regions = open.iter().map(|it| self.target(it.region, it.epoch)).collect();
            response.mailbox_message =
                Some(self.message(process, Action::OpenRegions(OpenRegions { regions })));
        }
        for ahead in decision.ahead {
            self.raise_above(id, ahead.region, ahead.epoch);
        }
        let ids = |regions: Vec<RegionId>| regions.iter().map(|region| region.0).collect();
        Some(RegionLease {
            duration_since_epoch: request.duration_since_epoch,
            lease_ms: u64::try_from(self.timing.region_lease.as_millis()).ok()?,
            until_refused: self.storage_refuses(id),
            closeable_region_ids: ids(decision.close),
            renewed_set: Some(RenewedSet {
                digest: set.digest,
                count: set.count,
                version: set.version,
                revision: decision.revision,
                except_region_ids: ids(decision.except),
            }),
            ..RegionLease::default()
        })
    }

    fn handle_reply(&mut self, id: NodeId, message: &MailboxMessage) {
        let Some(Payload::InstructionReply(reply)) = &message.payload else { return };
        if should_drop(&mut self.link(id).replies_to_lose) {
            return;
        }
        for outcome @ RegionOutcome { region_id, error, storage_epoch, .. } in &reply.outcomes {
            if !error.is_empty() {
                self.last_error =
                    Some(format!("datanode {id} reported an error for region {region_id}: {error}"));
                self.raise_above(id, RegionId(*region_id), Epoch(*storage_epoch));
            }
            if let Some(moving) = self.migrations.get_mut(&RegionId(*region_id)) {
                moving.record_reply(message.id, outcome);
            }
        }
    }

    fn raise_above(&mut self, node: NodeId, region: RegionId, epoch: Epoch) {
        if self.regions.get(&region).is_some_and(|it| it.led.node == node && it.led.epoch <= epoch) {
            self.reroute(region, RegionWriter { node, epoch: epoch.next() });
        }
    }

    pub fn stream_ended(&mut self, stream: u64) {
        for node in self.nodes.values_mut() {
            if node.stream.take_if(|it| it.id == stream).is_some() {
                node.heartbeats.iter_mut().for_each(Heartbeats::stream_ended);
            }
        }
    }

    /// Marks a node as leaving, because its process with `nonce` is about to exit or has exited. Returns why
    /// its regions cannot move, or an empty string if they can.
    pub fn leave(&mut self, id: NodeId, nonce: u64, has_ended: bool) -> Result<String, Status> {
        if self.link(id).is_cut {
            return Err(Status::unavailable("the test has disconnected this datanode"));
        }
        if let Some(node) = self.nodes.get_mut(&id)
            && let Some(ended) = node.holder.current().filter(|process| process.nonce == nonce)
        {
            node.is_leaving = true;
            if has_ended && node.holder.certify_end(ended) {
                node.certificate = Some(ExitProof { ended, proof: Proof::Reaped });
            }
        }
        let is_stuck =
            !has_ended && self.regions.values().any(|it| it.led.node == id && self.successor(it).is_none());
        Ok(if is_stuck { "no other datanode can take the regions" } else { "" }.to_owned())
    }

    /// Returns the description of a region for use in an instruction.
    pub fn target(&self, id: RegionId, epoch: Epoch) -> RegionTarget {
        let region = self.regions.get(&id).filter(|region| region.led.epoch == epoch);
        let served = |id: RegionId| {
            self.served
                .get(&id)
                .map(|it| metasrv_proto::admin::Served { epoch: it.epoch.0, position: it.position })
        };
        RegionTarget {
            served: region.and(served(id)),
            source_served: region.and_then(|region| served(RegionId(region.takes_over.as_ref()?.region_id))),
            region_id: id.0,
            epoch: epoch.0,
            range: region.and_then(|region| region.range.clone()),
            takes_over: region.and_then(|region| region.takes_over.clone()),
            ..RegionTarget::default()
        }
    }

    /// Sends a message to a node without a request. An injected fault or a full queue drops it.
    pub fn push(&mut self, to: NodeId, message: Box<MailboxMessage>) -> Option<()> {
        if self.link(to).is_cut {
            return None;
        }
        let pushed = HeartbeatResponse {
            header: Some(header()),
            mailbox_message: Some(message),
            ..Default::default()
        };
        self.nodes.get(&to)?.stream.as_ref()?.responses.try_send(Ok(pushed)).ok()
    }

    pub fn message(&mut self, to: Incarnation, action: Action) -> Box<MailboxMessage> {
        let instruction = Instruction { term: TERM, incarnation_nonce: to.nonce, action: Some(action) };
        Box::new(MailboxMessage {
            id: self.next_id(),
            payload: Some(Payload::Instruction(instruction)),
            ..Default::default()
        })
    }
}

/// Returns whether to drop a message, and decrements `left`, the number of messages still to drop.
fn should_drop(left: &mut u32) -> bool {
    std::mem::replace(left, left.saturating_sub(1)) > 0
}

fn region_from_stat(stat: &RegionStat) -> OpenRegion {
    let role = match stat.role() {
        _ if stat.candidate => HeldAs::Candidate,
        RegionRole::DowngradingLeader => HeldAs::Downgraded,
        _ => HeldAs::Writer,
    };
    OpenRegion { role, epoch: Epoch(stat.epoch) }
}
