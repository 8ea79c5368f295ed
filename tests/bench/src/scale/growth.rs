//! What must not cost more than it is: four times the regions of a dead node, the terms of years, one large message. Where a figure is a
//! time, a smaller one of the same run stands beside it: what counts is their ratio, not the machine.
//!
//! | figures | bound; `make scale` fails if one is missed |
//! | --- | --- |
//! | `failover_seconds_200k` to `failover_seconds_50k` | at most 5 |
//! | `takeover_ms_after_300k_terms` to `takeover_ms_new_store` | at most 2 |
//! | `rss_growth_mib_of_largest_message` | at most 64 |

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Term};
use metasrv_core::timing::Timing;
use metasrv_proto::admin::{CounterRecord, NodeRecord, RouteRecord, TermRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::{Change, MAX_CHANGES, Outcome, Store as _, StoreError, Txn};
use prost::Message as _;

use super::world::PATIENCE;
use crate::replicas::replica;
use crate::wire::GrpcStream;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::node::{ANSWER, Identity};
use metasrv_tests::place::Place;
use metasrv_tests::replica::Replica;
use metasrv_tests::space::store;
use metasrv_tests::wait::{now, within};
use metasrv_tests::workload::ledger::Ledger;
use metasrv_tests::workload::nodes::Nodes;

/// How much.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Growth {
    /// Regions of the node that ends, the first time and the second.
    pub regions: [u64; 2],
    /// Records of terms that were led before.
    pub terms: u64,
}

/// Datanodes that are left.
const LEFT: u64 = 5;

/// Regions that move one after another, and each slower than the one before, are still measured.
const MOVED: Duration = Duration::from_secs(300);

/// Transactions at the same time while a store is filled.
const WRITING: usize = 16;

/// Between two looks at a counter, or at who leads.
const LOOK: Duration = Duration::from_millis(10);

/// Bytes that the `Heartbeat` service takes of one message.
const LARGEST: usize = 16 << 20;

/// `HeartbeatRequest.region_stats`, field 4, with nothing in it.
const EMPTY_REGION: [u8; 2] = [0x22, 0];

/// The names that the figures have, whatever the size is that they are taken at.
const FAILOVERS: [&str; 2] = ["failover_seconds_50k", "failover_seconds_200k"];

/// The measured figures of the table above.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Measured {
    failover_seconds: [f64; 2],
    takeover_ms: [f64; 2],
    message_mib: f64,
}

impl Measured {
    /// Returns one line for each bound that is missed.
    pub fn missed_bounds(&self) -> Vec<String> {
        let ratio = |[small, large]: [f64; 2]| large / small;
        let bounds = [
            ("failover_seconds_200k to failover_seconds_50k", ratio(self.failover_seconds), 5.0),
            ("takeover_ms_after_300k_terms to takeover_ms_new_store", ratio(self.takeover_ms), 2.0),
            ("rss_growth_mib_of_largest_message", self.message_mib, 64.0),
        ];
        let missed = bounds.into_iter().filter(|(_, value, bound)| value.is_nan() || value > bound);
        missed
            .map(|(name, value, bound)| format!("{name} is {value:.2}, and must be at most {bound}"))
            .collect()
    }
}

/// Measures all figures of the table above.
pub async fn measure(growth: Growth, figures: &mut Figures) -> Measured {
    let mut failover_seconds = [0.0; 2];
    for ((name, regions), seconds) in FAILOVERS.into_iter().zip(growth.regions).zip(&mut failover_seconds) {
        *seconds = failover(regions).await.as_secs_f64();
        figures.add(name, *seconds, "s");
    }
    let (new, later) = takeovers(growth.terms).await;
    let takeover_ms = [new, later].map(|took| took.as_secs_f64() * 1e3);
    figures.add("takeover_ms_new_store", takeover_ms[0], "ms");
    figures.add("takeover_ms_after_300k_terms", takeover_ms[1], "ms");
    let message_mib = largest_message().await;
    figures.add("rss_growth_mib_of_largest_message", message_mib, "MiB");
    Measured { failover_seconds, takeover_ms, message_mib }
}

/// From the first to the last region that has another node, where the one of six that had them all does not come back.
async fn failover(regions: u64) -> Duration {
    let directory = directory();
    let etcd = Etcd::start(1, directory.path()).await;
    let (keys, lost) = (Keys::new("/scale"), NodeKey::datanode(ClusterId(0), NodeId(LEFT + 1)));
    let route = RouteRecord {
        node_id: lost.id.0,
        epoch: 1,
        term: 1,
        reason: "for make scale".to_owned(),
        ..RouteRecord::default()
    };
    let route = record::encode(&route);
    let routes = (1..=regions).map(|id| (keys.region(RegionId(id)), route.clone()));
    let process = NodeRecord { node_epoch: 1, incarnation_nonce: 1, ..NodeRecord::default() };
    let others = [
        (keys.region_sequence(), record::encode(&CounterRecord { value: regions })),
        (keys.node(&lost), record::encode(&process)),
    ];
    write(&etcd, routes.chain(others).collect()).await;

    let mut replica = replica(&etcd, "metasrv-0", "/scale");
    replica.start(directory.path());
    let ledger = Ledger::new(usize::try_from(LEFT).unwrap_or(0), Timing::default().leadership());
    let nodes = Nodes::start(LEFT, &[replica.addr()], Arc::new(Mutex::new(ledger)), &Place::here()).await;
    let _nodes = nodes.unwrap_or_else(|error| panic!("the datanodes do not start: {error}"));
    until_moved(&replica, 1).await;
    let began = now();
    until_moved(&replica, regions).await;
    let took = now().since(began);
    println!("{regions} regions of a dead node: {took:?} from the first to the last");
    took
}

async fn until_moved(replica: &Replica, regions: u64) {
    within(MOVED, &format!("{regions} regions have another node"), async {
        // A replica that does not answer yet has moved none.
        while replica.metric("metasrv_region_failovers_total").await.unwrap_or(0.0) < exact(regions) {
            tokio::time::sleep(LOOK).await;
        }
    })
    .await;
}

fn exact(count: u64) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// How long a replica takes from its start until it leads: on a new store, and after so many terms.
async fn takeovers(terms: u64) -> (Duration, Duration) {
    let directory = directory();
    let etcd = Etcd::start(1, directory.path()).await;
    let mut replica = replica(&etcd, "metasrv-0", "/scale");
    let new = leads(&mut replica, directory.path()).await;
    replica.terminate(PATIENCE).await;
    let keys = Keys::new("/scale");
    let of = |term: u64| TermRecord {
        term,
        election_ttl_ms: 5_000,
        region_lease_ms: 5_000,
        name: "metasrv-0".to_owned(),
        addr: replica.addr(),
        resigned: true,
        settled_below: term,
        began_at_ms: 1_767_225_600_000,
        ..TermRecord::default()
    };
    // The first one was led just now.
    let records = (2..=terms).map(|term| (keys.term_record(Term(term)), record::encode(&of(term))));
    let counter = (keys.term_current(), record::encode(&CounterRecord { value: terms }));
    write(&etcd, records.chain([counter]).collect()).await;
    let later = leads(&mut replica, directory.path()).await;
    let term = replica.status().await.map_or(0, |status| status.term);
    assert!(term > terms, "it leads term {term} after {terms}");
    println!(
        "a replica leads after {new:?} on a new store, and after {later:?} where {terms} terms were led"
    );
    (new, later)
}

/// By how much a replica grows at most while it deals with the heaviest list that one peer can send: two bytes for each empty region.
async fn largest_message() -> f64 {
    let cluster = Cluster::builder().start().await;
    let replica = &cluster.replicas[0];
    let mut message = Identity::datanode(1).request().encode_to_vec();
    let regions = (LARGEST - message.len()) / EMPTY_REGION.len();
    message.extend(EMPTY_REGION.repeat(regions));
    let before = replica.process().memory_bytes();
    let exchange = async {
        let mut stream = GrpcStream::connect(&replica.addr()).await?;
        stream.call("/greptime.v1.meta.Heartbeat/Heartbeat");
        stream.send(&message).await?;
        stream.next(|_| ()).await
    };
    // Whether it is refused, and how, is not what is looked at.
    let answer = tokio::time::timeout(ANSWER, exchange).await;
    let grown = replica.process().peak_bytes().saturating_sub(before) >> 20;
    println!("one message with {regions} empty regions: {answer:?}, and a replica that grows by {grown} MiB");
    exact(grown)
}

/// Starts it; from then until it leads.
async fn leads(replica: &mut Replica, directory: &std::path::Path) -> Duration {
    let began = now();
    replica.start(directory);
    within(PATIENCE, "the replica leads", async {
        while !replica.status().await.is_ok_and(|status| status.role == "leader") {
            tokio::time::sleep(LOOK).await;
        }
    })
    .await;
    now().since(began)
}

/// Writes records over whatever is there.
async fn write(etcd: &Etcd, records: Vec<(String, Vec<u8>)>) {
    let store = store(etcd);
    let batches = records.chunks(MAX_CHANGES).map(|batch| {
        let put = |(key, value): &(String, Vec<u8>)| Change::Put { key: key.clone(), value: value.clone() };
        store.commit(Txn { compares: Vec::new(), changes: batch.iter().map(put).collect() })
    });
    let written = futures_util::stream::iter(batches).buffer_unordered(WRITING);
    let written: Result<Vec<Outcome>, StoreError> =
        within(PATIENCE, "the store is filled", written.try_collect()).await;
    if let Err(error) = written {
        panic!("the store cannot be filled: {error}");
    }
}

fn directory() -> tempfile::TempDir {
    tempfile::Builder::new()
        .prefix("metasrv-test-")
        .tempdir()
        .unwrap_or_else(|error| panic!("no directory: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_missed_bound_is_named() {
        let met = Measured { failover_seconds: [1.5, 7.5], takeover_ms: [50.0, 100.0], message_mib: 64.0 };
        assert_eq!(met.missed_bounds(), Vec::<String>::new());
        assert_eq!(
            Measured { failover_seconds: [1.6, 16.0], ..met }.missed_bounds(),
            ["failover_seconds_200k to failover_seconds_50k is 10.00, and must be at most 5"]
        );
        let missed = Measured { failover_seconds: [0.0, 0.0], takeover_ms: [50.0, 101.0], message_mib: 65.0 };
        assert_eq!(missed.missed_bounds().len(), 3);
    }
}
