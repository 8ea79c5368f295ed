//! The state that a test shares with its simulated datanodes, and the loop that sends their heartbeats and
//! executes their instructions.
//!
//! Three invariants are checked. No lease is granted while the stored migration stops the source and the
//! route is unchanged. No region has two writers. No datanode is upgraded to an epoch that is not committed.
//! Violations are collected, and asserted at the end of the test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::testing::grant;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{MigrationRecord, ProcedureRecord, RouteRecord};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{HeartbeatResponse, MailboxMessage, RegionStat};
use metasrv_store::schema::record::decode;
use metasrv_store::store::Store;
use parking_lot::Mutex;

use super::datanode::Datanode;
use super::store::UnreliableStore;
use super::{keys, millis, node};
use crate::controller::ActiveLeader;
use metasrv_leader::mailbox::{HeartbeatMailbox, PushedResponse};
use metasrv_leader::{Handshake, ListGrant, ProcessStatus};

/// Interval between the periodic heartbeats of a datanode.
pub(super) const HEARTBEAT_INTERVAL: Duration = millis(500);

/// The state that the simulated datanodes share with the test.
pub(super) struct SharedState {
    pub(super) store: Arc<UnreliableStore>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) leading: Mutex<(Arc<ActiveLeader>, Arc<HeartbeatMailbox>)>,
    pub(super) nodes: Mutex<BTreeMap<u64, Datanode>>,
    pub(super) violations: Mutex<Vec<String>>,
    /// Number of heartbeats that were processed while a region had no writer.
    pub(super) in_gap: Mutex<usize>,
    /// Highest number of concurrent migrations of one datanode.
    pub(super) max_migrations: Mutex<usize>,
    /// Highest number of regions of one datanode that had no writer at the same time.
    pub(super) max_gaps: Mutex<usize>,
}

impl SharedState {
    pub(super) fn leading(&self) -> (Arc<ActiveLeader>, Arc<HeartbeatMailbox>) {
        self.leading.lock().clone()
    }

    pub(super) async fn procedures(&self) -> Vec<ProcedureRecord> {
        let page = self.store.list(&keys().procedures()).await.unwrap();
        page.records.iter().map(|stored| decode(stored).unwrap()).collect()
    }

    pub(super) async fn migrations(&self) -> Vec<MigrationRecord> {
        let of = |record: ProcedureRecord| match record.kind {
            Some(Kind::Migration(migration)) => Some(migration),
            _ => None,
        };
        self.procedures().await.into_iter().filter_map(of).collect()
    }

    pub(super) async fn route(&self, region: RegionId) -> (u64, u64) {
        let stored = self.store.get(&keys().region(region)).await.unwrap().unwrap();
        let route: RouteRecord = decode(&stored).unwrap();
        (route.node_id, route.epoch)
    }

    /// Returns the regions whose stored migration stops the source, and whose route has not changed yet.
    async fn without_writer(&self) -> Vec<RegionId> {
        let mut regions = Vec::new();
        for migration in self.migrations().await {
            let is_past = ["downgrading", "catching_up"].contains(&migration.state.as_str());
            let region = RegionId(migration.region_id);
            let before = (migration.from_node, migration.region_epoch);
            if (is_past || migration.owes_epoch) && self.route(region).await == before {
                regions.push(region);
            }
        }
        regions
    }

    async fn heartbeat(&self, id: u64) {
        let (leader, _) = self.leading();
        let report = |datanode: &Datanode| (datanode.process, datanode.stats());
        let Some((process, stats)) = self.nodes.lock().get(&id).filter(|node| !node.is_silent).map(report)
        else {
            return;
        };
        let (key, now) = (node(id), self.clock.now());
        // A process that waits for its predecessor's leases to expire still sends heartbeats, but gets no
        // grant.
        let identity =
            leader.registrar().identify(&key, process, "h:1", Handshake::default(), millis(1_000)).await;
        if matches!(identity, ProcessStatus::Stale(_)) {
            return;
        }
        leader.reports().on_heartbeat(&key, Some(process), "h:1", None, now, 1);
        if let Some(mut node) = leader.nodes().lock(&key) {
            leader.leases().record_watched_reports(&mut node, process, &stats, now);
        }
        let held =
            |stat: &RegionStat| Reported { region: RegionId(stat.region_id), epoch: Epoch(stat.epoch) };
        let before = self.without_writer().await;
        let granted = grant(&leader, &key, process, stats.iter().map(held).collect());
        let after = self.without_writer().await;
        let Some(granted) = granted else { return };
        let stay: Vec<RegionId> = before.into_iter().filter(|region| after.contains(region)).collect();
        *self.in_gap.lock() += usize::from(!stay.is_empty());
        for granted in granted.renewed.iter().chain(&granted.to_open).filter(|one| stay.contains(&one.region))
        {
            self.violations.lock().push(format!("node {id} was granted {granted:?} in the gap"));
        }
        self.apply(id, &granted, now);
        self.count_load().await;
    }

    fn apply(&self, id: u64, granted: &ListGrant, now: BootTime) {
        let mut nodes = self.nodes.lock();
        if let Some(datanode) = nodes.get_mut(&id) {
            for Reported { region, epoch } in &granted.renewed {
                datanode.apply_lease(*region, *epoch, now + granted.lease);
            }
            datanode.regions.retain(|region, _| !granted.closeable.contains(region));
            granted.to_open.iter().for_each(|one| datanode.open(one.region, one.epoch));
        }
        for Reported { region, .. } in &granted.renewed {
            let writers = nodes.values().filter(|datanode| datanode.writes(*region, now)).count();
            if writers > 1 {
                self.violations.lock().push(format!("{writers} nodes may write to region {region}"));
            }
        }
    }

    async fn count_load(&self) {
        let (mut load, mut gaps): (BTreeMap<u64, usize>, BTreeMap<u64, usize>) = Default::default();
        for migration in self.migrations().await {
            let in_gap = usize::from(migration.state == "downgrading");
            for node in [migration.from_node, migration.to_node] {
                *load.entry(node).or_default() += 1;
                *gaps.entry(node).or_default() += in_gap;
            }
        }
        for (most, of_nodes) in [(&self.max_migrations, load), (&self.max_gaps, gaps)] {
            let mut most = most.lock();
            *most = of_nodes.into_values().max().unwrap_or(0).max(*most);
        }
    }

    async fn handle_response(&self, id: u64, response: HeartbeatResponse) -> bool {
        let Some(message) = response.mailbox_message else { return false };
        let Some(Payload::Instruction(instruction)) = message.payload else { return false };
        if let Some(Action::UpgradeRegions(upgrade)) = &instruction.action {
            for target in &upgrade.regions {
                if self.route(RegionId(target.region_id)).await.1 < target.epoch {
                    self.violations
                        .lock()
                        .push(format!("node {id} was upgraded before the commit: {target:?}"));
                }
            }
        }
        let now = self.clock.now();
        let reply = self.nodes.lock().get_mut(&id).and_then(|node| node.execute(&instruction, now));
        let Some(reply) = reply else { return false };
        let payload = Some(Payload::InstructionReply(reply));
        let message = MailboxMessage { id: message.id, payload, ..MailboxMessage::default() };
        // The leader does not wait for the reply to an open, or to an instruction of an earlier term.
        let _ = self.leading().1.deliver_reply(&node(id), message);
        true
    }
}

/// Runs a simulated datanode: executes the instructions on its stream, and sends heartbeats.
pub(super) async fn run_datanode(
    shared: Arc<SharedState>,
    id: u64,
    responses: flume::Receiver<PushedResponse>,
) {
    let mut due = tokio::time::interval(HEARTBEAT_INTERVAL);
    loop {
        tokio::select! {
            biased;
            Ok(response) = responses.recv_async() => if shared.handle_response(id, *response).await {
                shared.heartbeat(id).await;
            },
            _ = due.tick() => shared.heartbeat(id).await,
        }
    }
}
