//! The load of a rolling restart, and what it met: datanodes on the SDK that heartbeat, writers at the regions of datanodes
//! that are processes, and one who makes admin calls, one after another.
//!
//! A region counts as read-only where the SDK's alive keeper told its embedder so, or where a datanode refused a put: no region
//! changes hands here, so each of them should have a writer all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use metasrv_proto::admin::{CordonNodeRequest, CreateRegionsRequest, DropRegionRequest, ListEventsRequest};
use tokio::sync::watch;

use super::calls::Calls;
use crate::cluster::{Cluster, ELECTED};
use crate::place::Place;
use crate::wait::{eventually, now};
use crate::workload::Routes;
use crate::workload::book::Book;
use crate::workload::ledger::Ledger;
use crate::workload::nodes::{Nodes, SharedLedger, look};
use crate::workload::writer::Writers;

/// Ids of datanodes that are processes begin behind this; those on the SDK begin at 1.
pub const PROCESSES: u64 = 100;

/// Regions on each datanode.
const REGIONS: u32 = 4;

/// Time between two puts to a region. A region that is read-only for as short as this is noticed by its alive keeper, and one
/// of a process by its writer.
const PACE: Duration = Duration::from_millis(20);

/// Time between two admin calls: many while a replica changes hands, and no load of their own.
const BETWEEN: Duration = Duration::from_millis(10);

/// What a keep-alive is good for at the default TTL: nobody here has two leaders to tell apart.
const LEADERSHIP: Duration = Duration::from_secs(5);

/// See the module.
pub struct Load {
    nodes: Nodes,
    ledger: SharedLedger,
    writers: Writers,
    routes: Routes,
    /// A thread of its own: an operator is another process than the datanodes.
    caller: JoinHandle<Calls>,
    end: watch::Sender<bool>,
}

/// What it met.
#[derive(Debug)]
pub struct Met {
    /// Regions that were read-only at some time.
    pub read_only: usize,
    /// Regions that are on another node than before, or have another epoch.
    pub moved: usize,
    /// Admin calls that were made.
    pub calls: u64,
    /// Those that failed.
    pub failed: Vec<String>,
    /// Acknowledged puts that are gone.
    pub lost: Vec<String>,
    /// The longest time between two acknowledged puts to any region.
    pub put_gap: Duration,
    /// The longest time between two accepted heartbeats of any node.
    pub heartbeat_gap: Duration,
}

impl Met {
    /// Panics where it met anything that must not be.
    pub fn assert_undisturbed(&self) {
        assert!(self.calls > 0, "nobody made a call: this would prove nothing");
        let undisturbed = self.read_only == 0 && self.moved == 0;
        assert!(undisturbed && self.failed.is_empty() && self.lost.is_empty(), "{self:#?}");
    }
}

impl Load {
    /// Begins, and returns when every region is written to. The cluster's own datanodes have ids behind [`PROCESSES`].
    pub async fn start(cluster: &Cluster, nodes: u64) -> Load {
        let count = usize::try_from(nodes).expect("a few nodes");
        let ledger: SharedLedger = Arc::new(Ledger::new(count, LEADERSHIP).into());
        let nodes = Nodes::start(nodes, &cluster.addrs(), Arc::clone(&ledger), &Place::here())
            .await
            .expect("addresses");
        let processes: BTreeMap<u64, String> =
            cluster.datanodes.iter().map(|datanode| (datanode.id, datanode.addr())).collect();
        let ids = || (1..).take(count).chain(processes.keys().copied());
        cluster.connected(&ids().collect::<Vec<u64>>()).await;
        let mut written = BTreeSet::new();
        for id in ids() {
            let created = cluster.create_regions(REGIONS, Some(id)).await;
            if id > PROCESSES {
                written.extend(created.iter().map(|region| region.region_id));
            }
        }
        let book = Book::open(&cluster.addrs()).expect("addresses");
        let writers = Writers::start(written, &processes, book);
        let routes = routes(cluster).await;
        let scratch = processes.keys().next().copied().expect("a datanode that is a process");
        let (end, ends) = watch::channel(false);
        let calls = Calls::to(cluster);
        let caller = std::thread::spawn(move || on_this_thread(call_on(calls, scratch, ends)));
        let load = Load { nodes, ledger, writers, routes, caller, end };
        let regions = load.writers.regions();
        load.writers.focus(&regions, PACE);
        load.settled().await;
        look(&load.ledger).begin_round(false);
        load.writers.begin_round(&regions);
        load
    }

    /// Waits until every node has its lease, and every region is written to.
    pub async fn settled(&self) {
        let since = now();
        eventually(ELECTED, "every node is leased", async || {
            self.nodes.leased(usize::try_from(REGIONS).unwrap_or(usize::MAX))?;
            match look(&self.ledger).accepted_since(0, since) {
                all if all == self.nodes.len() => Ok(()),
                some => Err(format!("{some} of {} nodes were heard since", self.nodes.len())),
            }
        })
        .await;
        let all = self.writers.regions().into_iter().map(|region| (region, 0)).collect();
        self.writers.written(&all).await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Ends it; says what it met.
    pub async fn end(self, cluster: &Cluster) -> Met {
        self.settled().await;
        let regions = self.writers.regions();
        let put_gap = self.writers.gaps(&regions).into_iter().max().unwrap_or_default();
        let refused = self.writers.refused().len();
        self.end.send_replace(true);
        let joined = tokio::task::spawn_blocking(|| self.caller.join()).await.expect("no panic");
        let calls = joined.unwrap_or_else(|_| panic!("whoever makes the calls has panicked"));
        let after = routes(cluster).await;
        let moved = self.routes.iter().filter(|(region, route)| after.get(*region) != Some(*route)).count();
        let lost = self.writers.check(&regions).await.unwrap_or_else(|why| panic!("{why}"));
        let ledger = look(&self.ledger);
        Met {
            read_only: ledger.read_only() + refused,
            moved,
            calls: calls.count(),
            failed: calls.failed().to_vec(),
            lost,
            put_gap,
            heartbeat_gap: ledger.longest_gap(now()),
        }
    }
}

fn on_this_thread<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

/// Where each region is.
async fn routes(cluster: &Cluster) -> Routes {
    eventually(ELECTED, "the leader lists all regions", async || {
        let regions = cluster.regions(cluster.leader().await.replica).await;
        let regions = regions.map_err(|status| status.to_string())?;
        let routes = regions.iter().map(|region| (region.region_id, (region.node_id, region.epoch)));
        Ok::<_, String>(routes.collect())
    })
    .await
}

/// One call after another: those that only look, those that may be made twice, and those that may not.
async fn call_on(mut calls: Calls, scratch: u64, mut ends: watch::Receiver<bool>) -> Calls {
    let (admin, operations) = (calls.client.admin(), calls.client.operations());
    let reason = || "an upgrade under load".to_owned();
    // A cordoned datanode takes no region, so the cordon goes to the neighbour of `scratch`.
    let cordon = |cordoned| CordonNodeRequest {
        node_id: scratch + 1,
        cordoned,
        reason: reason(),
        ..Default::default()
    };
    let region =
        CreateRegionsRequest { count: 1, node_id: Some(scratch), reason: reason(), ..Default::default() };
    while !*ends.borrow_and_update() {
        calls.made("list nodes", admin.list_nodes()).await;
        calls.made("cordon", operations.cordon_node(cordon(true))).await;
        let created = calls.made("create a region", admin.create_regions(region.clone())).await;
        calls.made("list regions", admin.list_regions(None)).await;
        calls.made("uncordon", operations.cordon_node(cordon(false))).await;
        calls.made("list members", admin.list_members()).await;
        for region in created.into_iter().flatten() {
            calls.made("explain a region", operations.explain_region(region.region_id)).await;
            let drop = DropRegionRequest { region_id: region.region_id, reason: reason() };
            calls.made("drop a region", operations.drop_region(drop)).await;
        }
        calls.made("get failover", operations.failover(0)).await;
        calls.made("list procedures", operations.procedures()).await;
        calls
            .made("list events", operations.events(ListEventsRequest { limit: 10, ..Default::default() }))
            .await;
        tokio::time::sleep(BETWEEN).await;
    }
    calls
}
