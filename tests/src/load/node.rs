//! A datanode that holds a row of regions, as the SDK of this repository speaks for one: all regions on its first stream,
//! and from then on their digest, and those that have changed.
//!
//! It holds what the routes give it from the beginning, so that it is told to open nothing unless it takes over regions; each answer has to renew all of
//! it, or it is an error. What is always the same in a heartbeat was encoded once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use metasrv_core::digest::Digest;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::BootTime;
use metasrv_core::timing::usable_lease;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{Capability, Instruction, RegionSet, RegionStorage, StorageChecks, WriteHealth};
use metasrv_proto::code;
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{
    HeartbeatRequest, HeartbeatResponse, NodeInfo, Peer, RegionStat, RequestHeader, Role,
};
use metasrv_proto::udp_renewal::{Datagram, Key};
use prost::Message as _;

use super::wire::{Caller, GrpcStream};
use crate::advertised::open_addr;
use crate::wait::now;

/// The method of heartbeats.
pub const METHOD: &str = "/greptime.v1.meta.Heartbeat/Heartbeat";

/// The epoch of every region here: nothing ever moves.
pub const EPOCH: u64 = 1;

/// A node that is not leased at once asks again after so long.
const AGAIN: Duration = Duration::from_millis(100);

/// So many times: a leader that has to store a thousand nodes first takes some seconds.
const PATIENCE: usize = 300;

/// Reads per heartbeat of a busy region, in every second heartbeat.
pub const BUSY_READS: i64 = 24;

/// Number of regions that the SDK lists in one heartbeat for their statistics.
const STATS_PER_HEARTBEAT: u64 = 50;

/// Number of heartbeats after a handshake without a list, before the SDK sends the statistics that the leader lacks.
const QUIET_HEARTBEATS: u64 = 4;

/// The capabilities that a node declares. A [plain](Datanode::plain) node has the first two.
static CAPABILITIES: [Capability; 4] =
    [Capability::RegionSets, Capability::RenewalLane, Capability::DigestHandshake, Capability::LanePace];

/// What went wrong with a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The stream has ended, or never began.
    Ended(String),
    /// This replica does not lead; it may know who does.
    NotLeader(Option<String>),
    /// The answer is not what a node in this state has to get.
    Wrong(String),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Ended(why) | Failure::Wrong(why) => f.write_str(why),
            Failure::NotLeader(leader) => write!(f, "not leader; {leader:?} is"),
        }
    }
}

/// What a node is, on whatever stream.
pub struct Datanode {
    id: u64,
    regions: std::ops::Range<u64>,
    /// The regions that it has opened since, each with its epoch. `None` if an instruction is an error.
    opened: Option<Vec<(u64, u64)>>,
    /// Number of those that `digest` covers.
    reported: usize,
    digest: Digest,
    process: (u64, u64),
    created: BootTime,
    /// Highest term that it has seen, and the installation that it belongs to.
    term: u64,
    installation: u64,
    sequence: u64,
    /// When the request with that number was sent.
    sent_at: BootTime,
    /// It has to list all of its regions.
    lists: bool,
    /// Whether the last leader supports a handshake without the list.
    may_omit_list: bool,
    /// Number of regions whose statistics are still to be sent after such a handshake.
    unsent: u64,
    /// Whether the load changes as in [`Datanode::busy`].
    is_busy: bool,
    /// Number of heartbeats of which a busy node lists its regions in one, as the leader has set it.
    stats_stride: u64,
    capabilities: &'static [Capability],
    /// The constant part of a heartbeat on this stream.
    constant: Vec<u8>,
    /// Regions whose figures change from one heartbeat to the next; where that row of changes goes on.
    changing: Arc<AtomicU32>,
    turn: u64,
    request: Vec<u8>,
    /// Whether the node names a storage, and reports passed checks of it.
    has_storage: bool,
    fences: bool,
    /// The replica that is next to lead, as it was told.
    pub standby: Option<String>,
    /// Until when it may write to its regions.
    pub leased_until: Option<BootTime>,
    /// The term under which that was said.
    pub leased_by: u64,
    /// The last term of which somebody took note.
    pub noted: u64,
    /// What it would send on the renewal lane, and its key.
    pub lane: Option<(Datagram, Key)>,
    /// The interval between datagrams that the leader has set. Zero if the node is to send none.
    pub lane_interval: Duration,
    /// The interval between heartbeats that the leader has set.
    pub interval: Duration,
    /// Whether the leader has asked for a heartbeat since the last one.
    pub is_heartbeat_wanted: bool,
}

impl Datanode {
    /// The node with this id, from 1, of many with so many regions each: those that [`super::routes`] gives it.
    pub fn new(id: u64, regions: u64, changing: &Arc<AtomicU32>) -> Datanode {
        let regions = super::routes::of_node(id, regions);
        let held = OpenRegion { role: HeldAs::Writer, epoch: Epoch(EPOCH) };
        Datanode {
            id,
            digest: Digest::from_regions(regions.clone().map(|region| (RegionId(region), held))),
            turn: regions.start,
            regions,
            opened: None,
            reported: 0,
            sent_at: BootTime::ZERO,
            process: (metasrv_base::clock::wall_clock_ms(), rand::random::<u64>().max(1)),
            created: now(),
            term: 0,
            installation: 0,
            sequence: 0,
            lists: true,
            may_omit_list: false,
            unsent: 0,
            is_busy: false,
            stats_stride: 1,
            capabilities: &CAPABILITIES,
            constant: Vec::new(),
            changing: Arc::clone(changing),
            request: Vec::new(),
            has_storage: false,
            fences: false,
            standby: None,
            leased_until: None,
            leased_by: 0,
            noted: 0,
            lane: None,
            lane_interval: Duration::ZERO,
            interval: Duration::from_secs(1),
            is_heartbeat_wanted: false,
        }
    }

    /// Makes the node name a storage that all such nodes share, and report a passed check of it each second.
    pub fn on_shared_storage(self) -> Datanode {
        Datanode { has_storage: true, ..self }
    }

    /// Sets whether the node declares that this storage fences.
    pub fn fencing(self, fences: bool) -> Datanode {
        Datanode { fences, ..self }
    }

    /// Makes half of the regions get [`BUSY_READS`] in one heartbeat, and the other half in the next. The node lists all of them as
    /// often as the leader allows, although the SDK would find no change in their mean.
    pub fn busy(self) -> Datanode {
        Datanode { is_busy: true, ..self }
    }

    /// Makes the node open the regions that fail over to it.
    pub fn takes_regions(self) -> Datanode {
        Datanode { opened: Some(Vec::new()), ..self }
    }

    /// Makes the node list its regions on each stream, and keep the lane's first interval, as a plain gRPC client may.
    pub fn plain(self) -> Datanode {
        Datanode { capabilities: &CAPABILITIES[..2], ..self }
    }

    /// Opens a stream on a connection, and sends the first heartbeat on it. Says whether it was leased by that: metasrv may have
    /// to record it first.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn begin(&mut self, connection: &mut GrpcStream) -> Result<bool, Failure> {
        connection.call(METHOD);
        self.sequence = 0;
        self.beat(connection).await
    }

    /// Sends a heartbeat, and says whether the answer renews all regions.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn beat(&mut self, connection: &mut GrpcStream) -> Result<bool, Failure> {
        let ended = |error: std::io::Error| Failure::Ended(error.to_string());
        connection.send(self.next_request(self.sequence == 0)).await.map_err(ended)?;
        loop {
            let received = connection.next(|message| self.receive(message)).await.map_err(ended)?;
            if let Some(leased) =
                received.ok_or_else(|| Failure::Ended("the stream has ended".to_owned()))??
            {
                return Ok(leased);
            }
        }
    }

    /// Returns the next heartbeat, which the caller must send now. `is_handshake` is set for the first one of a stream.
    pub fn next_request(&mut self, is_handshake: bool) -> &[u8] {
        if is_handshake {
            self.sequence = 0;
            (self.lane, self.lane_interval, self.stats_stride) = (None, Duration::ZERO, 1);
            self.lists = !self.may_omit_list || self.regions.is_empty();
            self.unsent = if self.lists { 0 } else { self.regions.end - self.regions.start };
        }
        if self.sequence <= 1 {
            self.constant = self.constant_part(is_handshake).encode_to_vec();
        }
        (self.sequence, self.sent_at, self.is_heartbeat_wanted) = (self.sequence + 1, now(), false);
        self.write_request(self.sent_at);
        &self.request
    }

    /// Applies a message of the leader. If it is the response to the last heartbeat, returns whether it renews all regions.
    ///
    /// # Errors
    /// [`Failure`].
    pub fn receive(&mut self, message: &[u8]) -> Result<Option<bool>, Failure> {
        let response = HeartbeatResponse::decode(message);
        let response = response.map_err(|error| Failure::Wrong(format!("not a response: {error}")))?;
        let is_answer = response.sequence == self.sequence;
        Ok(is_answer.then_some(self.take(response, self.sent_at)?))
    }

    /// The same until it is leased.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn beat_until_leased(&mut self, connection: &mut GrpcStream) -> Result<(), Failure> {
        for _ in 0..PATIENCE {
            if self.beat(connection).await? {
                return Ok(());
            }
            tokio::time::sleep(AGAIN).await;
        }
        Err(Failure::Wrong("it is answered, and not leased".to_owned()))
    }

    /// Waits for something that the leader says of itself, and takes note of it. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn listen(&mut self, connection: &mut GrpcStream) -> Result<(), Failure> {
        let ended = |error: std::io::Error| Failure::Ended(error.to_string());
        connection.rest().await.map_err(ended)?;
        let received = connection.next(|message| self.receive(message)).await.map_err(ended)?;
        received.ok_or_else(|| Failure::Ended("the stream has ended".to_owned()))?.map(drop)
    }

    fn constant_part(&self, is_handshake: bool) -> HeartbeatRequest {
        let header = RequestHeader {
            protocol_version: 1,
            member_id: self.id,
            role: Role::Datanode.into(),
            term: self.term,
            installation: self.installation,
            ..RequestHeader::default()
        };
        let info =
            NodeInfo { version: "load".to_owned(), hostname: "bench".to_owned(), ..NodeInfo::default() };
        HeartbeatRequest {
            header: Some(header),
            peer: Some(Peer { id: self.id, addr: open_addr().to_owned() }),
            node_epoch: self.process.0,
            incarnation_nonce: self.process.1,
            info: is_handshake.then_some(Box::new(info)),
            storage: (is_handshake && self.has_storage).then(|| {
                let id = "bench".to_owned();
                RegionStorage {
                    id,
                    fences: true,
                    writes_until_refused: Some(self.fences),
                    ..RegionStorage::default()
                }
                .into()
            }),
            capabilities: self
                .capabilities
                .iter()
                .filter(|_| is_handshake)
                .map(|it| i32::from(*it))
                .collect(),
            ..HeartbeatRequest::default()
        }
    }

    fn write_request(&mut self, sent_at: BootTime) {
        let count = self.regions.end - self.regions.start;
        let unsent = if self.sequence > 1 + QUIET_HEARTBEATS { self.unsent } else { 0 };
        let changing = match self.sequence {
            1 => 0,
            _ if self.is_busy && (self.sequence - 1).is_multiple_of(self.stats_stride) => STATS_PER_HEARTBEAT,
            _ => u64::from(self.changing.load(Ordering::Relaxed)).max(unsent.min(STATS_PER_HEARTBEAT)),
        };
        let changing = changing.min(count);
        self.unsent = self.unsent.saturating_sub(changing);
        let listed = if self.lists { self.regions.clone() } else { self.turn..self.turn + changing };
        let figure = i64::try_from(self.sequence % 1_000).unwrap_or(0) * 100;
        let mut region_stats: Vec<RegionStat> = listed
            .map(|region| {
                // The row goes round.
                let region_id = self.regions.start + (region - self.regions.start) % count;
                let (rcus, wcus) = match self.is_busy {
                    true => (BUSY_READS * i64::from((region_id + self.sequence).is_multiple_of(2)), 0),
                    false => (figure, figure),
                };
                let (approximate_bytes, engine) = (4 << 20, "mito".to_owned());
                RegionStat {
                    region_id,
                    rcus,
                    wcus,
                    approximate_bytes,
                    engine,
                    epoch: EPOCH,
                    ..RegionStat::default()
                }
            })
            .collect();
        if let Some(opened) = self.opened.as_ref().filter(|opened| self.lists || opened.len() > self.reported)
        {
            let unlisted = opened.iter().skip(if self.lists { 0 } else { self.reported });
            region_stats.extend(unlisted.map(|&(region_id, epoch)| RegionStat {
                region_id,
                epoch,
                ..RegionStat::default()
            }));
            let all = self.regions.clone().map(|id| (id, EPOCH)).chain(opened.iter().copied());
            let held = all
                .map(|(id, epoch)| (RegionId(id), OpenRegion { role: HeldAs::Writer, epoch: Epoch(epoch) }));
            (self.digest, self.reported) = (Digest::from_regions(held), opened.len());
        }
        self.turn += if self.lists { 0 } else { changing };
        let set = RegionSet {
            digest: self.digest.sum,
            count: self.digest.count,
            version: 1,
            complete: std::mem::take(&mut self.lists),
            rcus: 1_000,
            wcus: 1_000,
            approximate_bytes: 1 << 30,
            ..RegionSet::default()
        };
        let since_created = u64::try_from(sent_at.since(self.created).as_millis()).unwrap_or(u64::MAX);
        let write_health = self.has_storage.then(|| {
            let count = u32::try_from(since_created / 1_000 + 1).unwrap_or(u32::MAX);
            let checks = StorageChecks { count, for_ms: since_created, ..StorageChecks::default() };
            WriteHealth { storage_checks: Some(checks), ..WriteHealth::default() }.into()
        });
        let varying = HeartbeatRequest {
            region_stats,
            duration_since_epoch: since_created,
            write_health,
            sequence: self.sequence,
            region_set: Some(set),
            ..HeartbeatRequest::default()
        };
        // Two encoded messages, one behind the other, are one with the fields of both.
        self.request.clear();
        self.request.extend_from_slice(&self.constant);
        let encoded = varying.encode(&mut self.request);
        debug_assert!(encoded.is_ok(), "a vector grows");
    }

    fn take(&mut self, response: HeartbeatResponse, sent_at: BootTime) -> Result<bool, Failure> {
        let header = response.header.unwrap_or_default();
        match header.error {
            Some(error) if error.code == code::NOT_LEADER => {
                return Err(Failure::NotLeader(header.leader.map(|leader| leader.addr)));
            }
            Some(error) => return Err(Failure::Wrong(format!("error {}: {}", error.code, error.err_msg))),
            None => {}
        }
        if header.term < self.term {
            return Err(Failure::Wrong(format!("an answer of term {} after {}", header.term, self.term)));
        }
        (self.term, self.installation) = (header.term, header.installation);
        if response.sequence == 1 {
            self.may_omit_list = response.capabilities.contains(&Capability::DigestHandshake.into());
        }
        self.is_heartbeat_wanted |= response.heartbeat_wanted;
        if let Some(ms) = response.lane_interval_ms.or(response.lane.map(|offer| offer.interval_ms)) {
            self.lane_interval = Duration::from_millis(ms.into());
        }
        if let Some(offer) = &response.lane {
            let (node, term, Digest { sum: digest, count }) = (self.id, self.term, self.digest);
            self.lane = Some((
                Datagram {
                    node,
                    term,
                    session: offer.session,
                    digest,
                    count,
                    version: 1,
                    ..Datagram::default()
                },
                offer.into(),
            ));
        }
        if let Some(config) = response.heartbeat_config {
            self.interval = Duration::from_millis(config.heartbeat_interval_ms);
            self.standby = config.standby.map(|standby| standby.addr).or(self.standby.take());
        }
        if let Some(ms) = response.stats_interval_ms {
            self.stats_stride =
                (Duration::from_millis(ms.into()).div_duration_f64(self.interval) as u64).max(1);
        }
        match (response.mailbox_message.map(|message| message.payload), &mut self.opened) {
            (None, _) => {}
            (
                Some(Some(Payload::Instruction(Instruction {
                    action: Some(Action::OpenRegions(open)), ..
                }))),
                Some(opened),
            ) => {
                for target in open.regions.iter().map(|target| (target.region_id, target.epoch)) {
                    if !opened.contains(&target) {
                        opened.push(target);
                        self.is_heartbeat_wanted = true;
                    }
                }
            }
            _ => {
                return Err(Failure::Wrong(
                    "it is told to do something, though it holds what it should".to_owned(),
                ));
            }
        }
        self.lists |= response.list_regions;
        let Some(lease) = response.region_lease else { return Ok(false) };
        let Some(renewed) = lease.renewed_set else {
            return Err(Failure::Wrong("an answer without the digest of what it renews".to_owned()));
        };
        let is_whole = renewed.digest == self.digest.sum
            && renewed.count == self.digest.count
            && renewed.except_region_ids.is_empty()
            && lease.closeable_region_ids.is_empty();
        if !is_whole {
            return Err(Failure::Wrong(format!("not all of its regions are renewed: {renewed:?}")));
        }
        self.leased_until = Some(sent_at + usable_lease(Duration::from_millis(lease.lease_ms)));
        self.leased_by = self.term;
        Ok(true)
    }
}

/// A datanode on one stream, for a crowd.
pub struct NodeClient {
    node: Datanode,
    connection: GrpcStream,
}

impl NodeClient {
    /// See [`Datanode::lane`].
    pub fn lane(&self) -> Option<(Datagram, Key)> {
        self.node.lane
    }

    /// Connects, and waits until all regions are leased.
    ///
    /// # Errors
    /// Why that does not come.
    pub async fn connect(addr: &str, mut node: Datanode) -> Result<NodeClient, String> {
        let connecting = async {
            let ended = |error: std::io::Error| Failure::Ended(error.to_string());
            let mut connection = GrpcStream::connect(addr).await.map_err(ended)?;
            if !node.begin(&mut connection).await? {
                node.beat_until_leased(&mut connection).await?;
            }
            Ok(connection)
        };
        let connected: Result<GrpcStream, Failure> = connecting.await;
        let connection = connected.map_err(|why| format!("node {}: {why}", node.id))?;
        Ok(NodeClient { node, connection })
    }
}

impl Caller for NodeClient {
    async fn call(&mut self) -> Result<(), String> {
        match self.node.beat(&mut self.connection).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(format!("node {}: its regions are not renewed", self.node.id)),
            Err(why) => Err(format!("node {}: {why}", self.node.id)),
        }
    }

    async fn rest(&mut self) -> Result<(), String> {
        match self.node.listen(&mut self.connection).await {
            Ok(()) => Ok(()),
            Err(why) => Err(format!("node {}: {why}", self.node.id)),
        }
    }

    fn bytes(&self) -> (u64, u64) {
        self.connection.bytes
    }
}
