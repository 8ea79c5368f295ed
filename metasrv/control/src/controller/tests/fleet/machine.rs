//! The simulated datanodes of a fleet, with their storage and their ports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId};
use metasrv_core::stats::NodeStat;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::Abilities;
use metasrv_leader::Handshake;
use metasrv_leader::mailbox::{HeartbeatMailbox, PushedResponse};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{
    FollowerSet, InstructionReply, RegionOutcome, RequestFailures, StorageChecks, WriteHealth,
};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{HeartbeatRequest, MailboxMessage, NodeInfo};
use metasrv_tls::dial::{Connection, Network};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;

use crate::controller::ActiveLeader;
use crate::procedures::tests::datanode::Datanode;

pub(super) fn key(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

/// The configuration of a datanode.
#[derive(Clone)]
pub(super) struct Spec {
    pub info: NodeInfo,
    pub storage: &'static str,
    pub fences: bool,
    /// Whether the datanode can write past its leases. `None` if it does not tell.
    pub writes_until_refused: Option<bool>,
    pub checks_storage: bool,
    pub listens: bool,
    /// Whether the datanode cannot serve without the keyspace that `info` names.
    pub needs_keyspace: bool,
    /// The time that a follower needs to load. `None` if the datanode does not support followers.
    pub follower_load_time: Option<Duration>,
    /// The listing of the storage. `None` if the datanode cannot list it.
    pub listing: Option<Vec<RegionOutcome>>,
}

impl Default for Spec {
    fn default() -> Spec {
        Spec {
            info: NodeInfo::default(),
            storage: "shared",
            fences: true,
            writes_until_refused: None,
            checks_storage: true,
            listens: true,
            needs_keyspace: false,
            follower_load_time: None,
            listing: None,
        }
    }
}

/// A running datanode process.
pub(super) struct Machine {
    pub spec: Spec,
    pub datanode: Datanode,
    /// Whether the datanode is cut off from its storage.
    pub is_cut_off: bool,
    /// Whether the storage hangs, and since when it has done so or has worked.
    pub storage_state: (bool, BootTime),
    /// Regions whose writes are stuck although the storage checks pass.
    pub stuck: Vec<u64>,
    /// Regions in which every request fails although the storage checks pass.
    pub failing: Vec<u64>,
    /// Whether clients' requests succeed.
    pub has_clients: bool,
    /// Whether the datanode sends no heartbeats, although its stream is open.
    pub is_frozen: bool,
    /// Whether connections to the datanode's port are left without a response.
    pub is_port_silent: bool,
    /// Whether the leader has replied that the process's followers are ready.
    pub is_ready: bool,
    /// The last stamp that the process has received.
    pub stamp: Option<Box<metasrv_proto::admin::Stamp>>,
    /// The regions that the process has opened on an instruction, each with its last epoch.
    pub opened: BTreeMap<RegionId, Epoch>,
}

impl Machine {
    pub fn hangs(&self) -> bool {
        self.storage_state.0
    }

    /// Returns the report of an SDK that checks once a second, and counts a check as failed after two.
    fn write_health(&self, now: BootTime) -> WriteHealth {
        let (hangs, since) = self.storage_state;
        let for_ms = now.since(since).as_millis() as u64;
        let seconds = (for_ms / 1_000) as u32;
        let checks = match (hangs, seconds.checked_sub(1)) {
            (false, _) => StorageChecks { count: seconds, for_ms, ..StorageChecks::default() },
            (true, None | Some(0)) => {
                StorageChecks { count: 5, latest_ms_ago: for_ms, ..StorageChecks::default() }
            }
            (true, Some(count)) => {
                StorageChecks { failed: true, count, for_ms, latest_ms_ago: 0, error: "late".to_owned() }
            }
        };
        let open = self.datanode.regions.keys().map(|region| region.0);
        let stuck: Vec<u64> = if hangs && seconds >= 5 { open.collect() } else { self.stuck.clone() };
        WriteHealth {
            storage_checks: self.spec.checks_storage.then_some(checks),
            stuck_regions: stuck.len() as u64,
            stuck_region_ids: stuck,
            stuck_ms: 5_000,
            request_failures: (!self.failing.is_empty()).then(|| RequestFailures {
                region_ids: self.failing.clone(),
                regions: self.failing.len() as u64,
                regions_without_success: self.failing.len() as u64,
                for_ms: 5_000,
                error: "too many open files".to_owned(),
            }),
            requests_succeed: self.has_clients,
            needs_keyspace: self.spec.needs_keyspace,
            ..WriteHealth::default()
        }
    }
}

/// The running datanodes, and the leader that they talk to.
pub(super) struct Machines {
    /// Whether the datanodes confirm their reads, unless their spec tells.
    pub fences: bool,
    pub clock: Arc<dyn Clock>,
    pub running: Mutex<BTreeMap<u64, Machine>>,
    pub leading: Mutex<Option<(Arc<ActiveLeader>, Arc<HeartbeatMailbox>)>>,
    /// The datanodes whose machines have vanished. That of any other stopped datanode refuses connections.
    pub vanished: Mutex<Vec<u64>>,
    /// A region that hangs the storage of every datanode that has it open.
    pub poison: Mutex<Option<RegionId>>,
    /// The only region that reports a size.
    pub large: Mutex<Option<RegionId>>,
    /// A region that no process survives in any role. [`super::world::World::supervise`] ends these processes.
    pub oversized: Mutex<Option<RegionId>>,
    /// Regions that fail to open on every datanode.
    pub damaged: Mutex<Vec<RegionId>>,
    /// The load of each region, in units per second.
    pub load_of: Mutex<fn(RegionId) -> i64>,
}

impl Machines {
    pub fn leader(&self) -> Arc<ActiveLeader> {
        Arc::clone(&self.leading.lock().as_ref().unwrap().0)
    }

    /// Returns whether a process has begun to load the oversized region. It sends nothing from then on.
    pub fn is_doomed(&self, Machine { datanode, .. }: &Machine) -> bool {
        let has = |region| datanode.regions.contains_key(&region) || datanode.followers.contains_key(&region);
        self.oversized.lock().is_some_and(has)
    }

    /// Closes the damaged regions that a datanode has just opened, and reports their failures.
    fn refuse_damaged(&self, id: u64, datanode: &mut Datanode) -> Vec<RegionOutcome> {
        let damaged = self.damaged.lock();
        let refused = damaged.iter().filter(|region| datanode.regions.remove(region).is_some());
        let outcome = |region: &RegionId| RegionOutcome {
            region_id: region.0,
            error: "bad checksum".to_owned(),
            ..Default::default()
        };
        let outcomes: Vec<RegionOutcome> = refused.map(outcome).collect();
        self.leader().opener().record_open_outcomes(&key(id), datanode.process, &outcomes);
        outcomes
    }

    /// Runs a datanode: executes the instructions on its stream, and sends heartbeats.
    pub async fn run(self: Arc<Self>, id: u64, responses: flume::Receiver<PushedResponse>) {
        let mut due = tokio::time::interval(Duration::from_secs(1));
        loop {
            let is_scheduled = tokio::select! {
                biased;
                Ok(response) = responses.recv_async() => {
                    self.execute(id, response.mailbox_message).await;
                    false
                }
                _ = due.tick() => true,
            };
            self.heartbeat(id, is_scheduled).await;
        }
    }

    async fn execute(&self, id: u64, message: Option<Box<MailboxMessage>>) {
        let Some(MailboxMessage { id: number, payload: Some(Payload::Instruction(instruction)), .. }) =
            message.map(|message| *message)
        else {
            return;
        };
        // Each instruction takes a moment, so that migrations overlap.
        tokio::time::sleep(Duration::from_millis(20)).await;
        let mut running = self.running.lock();
        let Some(machine) = running.get_mut(&id).filter(|it| !it.hangs() && !it.is_frozen) else { return };
        if let Some(Action::OpenRegions(open)) = &instruction.action {
            machine.opened.extend(open.regions.iter().map(|it| (RegionId(it.region_id), Epoch(it.epoch))));
        }
        let reply = match (&instruction.action, &machine.spec.listing) {
            (Some(Action::ListStoredRegions(query)), Some(listing)) => {
                let page = listing.iter().filter(|stored| stored.region_id > query.after_region_id);
                Some(InstructionReply { outcomes: page.cloned().collect() })
            }
            _ => machine.datanode.execute(&instruction, self.clock.now()),
        };
        let Some(mut reply) = reply else { return };
        if self.is_doomed(machine) {
            return;
        }
        for failure in self.refuse_damaged(id, &mut machine.datanode) {
            reply.outcomes.retain(|outcome| outcome.region_id != failure.region_id);
            reply.outcomes.push(failure);
        }
        let reply = MailboxMessage {
            id: number,
            payload: Some(Payload::InstructionReply(reply)),
            ..Default::default()
        };
        let _ = self.leading.lock().as_ref().unwrap().1.deliver_reply(&key(id), reply);
    }

    async fn heartbeat(&self, id: u64, is_scheduled: bool) {
        let (leader, node, addr) = (self.leader(), key(id), format!("h:{id}"));
        let Some((process, spec)) =
            self.running.lock().get(&id).map(|it| (it.datanode.process, it.spec.clone()))
        else {
            return;
        };
        let (fences, takes_followers) = (spec.fences, spec.follower_load_time.is_some());
        let lists_stored_regions = spec.listing.is_some();
        let abilities = Abilities {
            fences,
            takes_followers,
            lists_stored_regions,
            supports_ranges: true,
            ..Default::default()
        };
        let Spec { storage, writes_until_refused, .. } = spec;
        let writes_until_refused = writes_until_refused.or(Some(self.fences));
        let handshake = Handshake { storage, abilities, writes_until_refused, ..Default::default() };
        leader.registrar().identify(&node, process, &addr, handshake, Duration::from_secs(1)).await;
        leader.fencing().note_connected(&node).await;
        let (mut running, now) = (self.running.lock(), self.clock.now());
        let Some(machine) = running.get_mut(&id).filter(|it| !it.is_frozen && !self.is_doomed(it)) else {
            return;
        };
        let is_poisoned =
            self.poison.lock().is_some_and(|region| machine.datanode.regions.contains_key(&region));
        if machine.hangs() != (machine.is_cut_off || is_poisoned) {
            machine.storage_state = (!machine.hangs(), now);
        }
        let mut stats = machine.datanode.stats();
        let mut locked = leader.reports().on_heartbeat(&node, Some(process), &addr, Some(&spec.info), now, 1);
        leader.nodes().record_write_health(&mut locked, process, Some(&machine.write_health(now)), now);
        let followers = FollowerSet { warming_up: !machine.is_ready, ..machine.datanode.follower_set(now) };
        // Like the SDK, send only the digest while nothing changes. A list in every heartbeat would start a follower
        // pass each time, and hide an input that the monitor lacks.
        let digest = FollowerSet { complete: false, followers: Vec::new(), ..followers.clone() };
        let mut reply = leader.followers().record_followers(&mut locked, process, Some(&digest), false);
        if reply.needs_list {
            reply = leader.followers().record_followers(&mut locked, process, Some(&followers), false);
        }
        machine.is_ready |= reply.is_ready;
        leader.leases().record_watched_reports(&mut locked, process, &stats, now);
        if is_scheduled {
            stats.iter_mut().for_each(|stat| stat.wcus = (self.load_of.lock())(RegionId(stat.region_id)));
            let large = stats.iter_mut().filter(|stat| Some(RegionId(stat.region_id)) == *self.large.lock());
            large.for_each(|stat| stat.approximate_bytes = 64 << 20);
            // The constant timestamp leaves the datanode's rates unknown.
            let approximate_bytes = stats.iter().map(|stat| stat.approximate_bytes + 1_000).sum();
            let totals = NodeStat { timestamp_ms: 1, approximate_bytes, ..NodeStat::default() };
            leader.reports().persist_stat(&mut locked, process, totals);
            leader.reports().record_loads(
                &mut locked,
                process,
                stats.iter().map(|stat| stat.wcus).sum(),
                &stats,
                now,
            );
        }
        let ids = stats.iter().map(|stat| stat.region_id);
        let lapsed_region_ids = ids.filter(|id| !machine.datanode.writes(RegionId(*id), now)).collect();
        let lease_report = Some(Box::new(metasrv_proto::admin::LeaseReport { lapsed_region_ids }));
        let request = HeartbeatRequest { stamp: machine.stamp.clone(), lease_report, ..Default::default() };
        request
            .stamp
            .iter()
            .for_each(|it| leader.leases().judge_stamp(id, &metasrv_base::wire::decode_stamp(it)));
        leader.leases().record_evidence(&mut locked, process, &request, now);
        machine.stamp = leader.leases().refresh_stamp(&mut None, now).or(request.stamp);
        let held =
            stats.iter().map(|stat| Reported { region: RegionId(stat.region_id), epoch: Epoch(stat.epoch) });
        let Some(granted) = leader.leases().grant(&mut locked, process, held.collect()) else { return };
        let hangs = machine.hangs();
        let datanode = &mut machine.datanode;
        granted.renewed.iter().for_each(|it| datanode.apply_lease(it.region, it.epoch, now + granted.lease));
        datanode.regions.retain(|region, _| !granted.closeable.contains(region));
        for target in leader.opener().opening_targets(&locked, &granted.to_open).iter().filter(|_| !hangs) {
            datanode.open(RegionId(target.region_id), Epoch(target.epoch));
        }
        drop(locked);
        self.refuse_damaged(id, datanode);
        if !leader.fencing().has_any() {
            for Reported { region, .. } in &granted.renewed {
                let writers = running.values().filter(|it| it.datanode.writes(*region, now)).count();
                assert!(writers <= 1, "{writers} datanodes hold a lease for region {region}");
            }
        }
    }
}

/// The datanodes' ports, as the leader reaches them.
pub(super) struct Ports(pub Arc<Machines>);

#[async_trait]
impl Network for Ports {
    async fn connect(&self, addr: &str) -> std::io::Result<Connection> {
        let id: u64 = addr.trim_start_matches("h:").parse().unwrap();
        if self.0.vanished.lock().contains(&id) && !self.0.running.lock().contains_key(&id) {
            return Err(std::io::ErrorKind::HostUnreachable.into());
        }
        if !self.0.running.lock().get(&id).is_some_and(|machine| machine.spec.listens) {
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        }
        if self.0.running.lock().get(&id).is_some_and(|machine| machine.is_port_silent) {
            std::future::pending::<()>().await;
        }
        let (ours, mut theirs) = tokio::io::duplex(64);
        tokio::spawn(async move { theirs.read(&mut [0; 64]).await });
        Ok(Box::new(ours))
    }
}
