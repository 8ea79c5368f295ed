//! An installation in etcd that has lived through everything that leaves a record or an event, and is at work when it is written down.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use metasrv_client::{FrontendOptions, FrontendTask, MetaClient, MetaClientConfig};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{CertifyEndRequest, EventsRecord, ProcedureRecord, certify_end_request::How};
use metasrv_proto::meta::{NodeInfo, Role};
use metasrv_store::store::Store as _;

use super::Records;
use super::nodes::{Call, LOST, Nodes};
use crate::binaries::Programs;
use crate::cluster::{Cluster, ELECTED};
use crate::metactl::Run;
use crate::node::{FakeNode, Identity};
use crate::space::store;
use crate::upgrade::user::User;
use crate::wait::{eventually, now};

/// The kinds of events that the installation produces.
const KINDS: &str = "brake_engaged brake_released drain_begun drain_cancelled drain_done failover_paused failover_resumed \
    maintenance_off maintenance_on migration_begun migration_done migration_undone node_cordoned node_decommissioned \
    node_uncordoned process_ended region_created region_dropped region_epoch_raised region_failed_over region_migrated \
    restart_announced restart_withdrawn store_restored";

/// Writes all that is kept of an etcd.
pub async fn write(programs: &Programs, into: &Path) {
    // A migration whose source is silent is undone only if the source's lease outlasts the migration's 2 s pause of writes.
    let builder = Cluster::builder().replicas(2).timing("2s", "3s", "200ms");
    let cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let nodes = Nodes::start(&cluster.addrs(), 1..=6);
    cluster.connected(&[1, 2, 3, 4, 5, 6]).await;
    let mut world = World { programs, cluster, nodes };
    // Keeps the regions where the scenario puts them.
    world.well("balance advise").await;
    world.everything_happens().await;
    world.restored(into).await;
    world.stands(into).await;
    let told = Records::read(&into.join("at-work.txt")).messages::<EventsRecord>("timeline/");
    let told: BTreeSet<String> =
        told.into_iter().flat_map(|(_, record)| record.events).map(|event| event.kind).collect();
    let missing: Vec<&str> = KINDS.split(' ').filter(|kind| !told.contains(*kind)).collect();
    assert!(missing.is_empty(), "these events did not happen: {missing:?}");
}

struct World<'a> {
    programs: &'a Programs,
    cluster: Cluster,
    nodes: Nodes,
}

impl World<'_> {
    async fn say(&self, line: &str) -> Run {
        User::new(self.programs, &self.cluster.addrs()).attempt(line).await
    }

    async fn well(&self, line: &str) -> serde_json::Value {
        println!("metactl {}", &line[..line.len().min(120)]);
        self.say(line).await.json()
    }

    async fn create(&self, count: usize, node: u64) -> Vec<u64> {
        let created =
            self.well(&format!("region create --count {count} --on {node} --wait --reason a-test")).await;
        let rows = created.as_array().cloned().unwrap_or_default();
        rows.iter().filter_map(|row| row["region_id"].as_u64()).collect()
    }

    /// Until the history has an event of this kind.
    async fn told(&self, kind: &str) {
        eventually(LOST, &format!("{kind} is told"), async || {
            let events = self.say("events").await.data;
            if events.contains(&format!("\"{kind}\"")) { Ok(()) } else { Err("it is not") }
        })
        .await;
    }

    async fn everything_happens(&mut self) {
        let long = "x".repeat(1_024);
        self.well(&format!("region create --count 1 --on 1 --group orders --wait --reason {long}")).await;
        for node in 1..=6 {
            self.well(&format!("region create --count 2 --on {node} --group orders --wait --reason a-table"))
                .await;
        }
        self.well("region migrate 2 --to 3 --wait --reason by-hand").await;
        self.well("region drop 3 --yes --reason a-mistake").await;
        for line in [
            "node restarting 2 --for 1m",
            "node restarting 2 --cancel",
            "failover pause --for 1m",
            "failover resume",
            "maintenance on",
            "maintenance off",
        ] {
            self.well(&format!("{line} --reason a-test")).await;
        }
        self.well("node drain 6 --wait --reason old-hardware").await;
        self.nodes.end(6);
        self.cluster.connected(&[1, 2, 3, 4, 5]).await;
        eventually(LOST, "node 6 is forgotten", async || {
            let said = self.say("node decommission 6 --yes --reason sold").await;
            if said.code == 0 { Ok(()) } else { Err(said.said) }
        })
        .await;
        let region = self.create(1, 1).await[0];
        self.nodes.hold(Call::Open, region);
        let undone = self.well(&format!("region migrate {region} --to 2")).await["procedure_id"].clone();
        self.well(&format!("procedure cancel {undone} --reason wrong-region")).await;
        self.nodes.let_go();
        self.told("migration_undone").await;
        // No target opens them, so that the drain stands.
        for row in self.say("region list --node 4").await.rows() {
            self.nodes.hold(Call::Open, row["region_id"].as_u64().unwrap_or_default());
        }
        let drain = self.well("node drain 4 --reason a-test").await["procedure_id"].clone();
        self.well(&format!("procedure cancel {drain} --reason not-today")).await;
        self.nodes.let_go();
        self.cordon("uncordon", &[4]).await;
        self.told("drain_cancelled").await;
        self.nodes.end(5);
        self.told("region_failed_over").await;
        self.nodes.begin(5);
        self.cluster.connected(&[1, 2, 3, 4, 5]).await;
        self.nodes.end(3);
        self.nodes.end(4);
        self.told("brake_engaged").await;
        self.nodes.begin(3);
        self.nodes.begin(4);
        self.cluster.connected(&[1, 2, 3, 4, 5]).await;
        self.told("brake_released").await;
        self.told("region_epoch_raised").await;
        self.settled().await;
    }

    async fn cordon(&self, verb: &str, nodes: &[u64]) {
        for node in nodes {
            self.well(&format!("node {verb} {node} --reason a-test")).await;
        }
    }

    async fn settled(&self) {
        eventually(LOST, "every region has its writer", async || {
            let said = self.say("status").await;
            if said.code == 0 { Ok(()) } else { Err(said.data) }
        })
        .await;
    }

    /// A snapshot, a restore that was broken off, and the whole one.
    async fn restored(&mut self, into: &Path) {
        for replica in &mut self.cluster.replicas {
            replica.terminate(ELECTED).await;
        }
        let etcd = self.cluster.etcd.as_ref().expect("it has one").endpoints().join(",");
        let file = into.join("metasrv.snapshot").display().to_string();
        self.well(&format!("snapshot save {file} --etcd-endpoints {etcd}")).await;
        let restore =
            format!("snapshot restore {file} --etcd-endpoints {etcd} --replace --yes --reason a-test");
        let broken = self.say(&format!("{restore} --timeout 2s")).await;
        assert_eq!(broken.code, 6, "{broken:?}");
        self.all().await.write(&into.join("half-restored.txt"));
        self.well(&restore).await;
        for index in 0..self.cluster.replicas.len() {
            self.cluster.start_replica(index);
        }
        self.cluster.connected(&[1, 2, 3, 4, 5]).await;
        self.settled().await;
    }

    async fn all(&self) -> Records {
        let etcd = self.cluster.etcd.as_ref().expect("it has one");
        Records::of(store(etcd).list("/metasrv/").await.unwrap_or_else(|error| panic!("etcd: {error}")))
    }

    /// Orders that hold, frontends, and every procedure in the middle of its work.
    async fn stands(&mut self, into: &Path) {
        let client = |role, id| MetaClient::try_new(MetaClientConfig::new(self.cluster.addrs(), role, id));
        let options = FrontendOptions {
            addr: "127.0.0.1:5001".to_owned(),
            interval: Duration::from_millis(200),
            info: NodeInfo::default(),
        };
        let frontend =
            FrontendTask::start(client(Role::Frontend, 0).expect("addresses"), options).expect("options");
        frontend.registered().await.expect("a frontend is registered");
        let mut flownode = FakeNode::new(Identity { role: Role::Flownode, ..Identity::datanode(9) });
        let leader = self.cluster.leader().await.replica;
        flownode.connect(&self.cluster.replicas[leader].addr()).await.expect("a flownode is let in");

        // A datanode whose end is certified: it had no region, and stays away.
        self.nodes.begin(7);
        self.cluster.connected(&[1, 2, 3, 4, 5, 7]).await;
        let known = self.cluster.nodes(leader).await.expect("nodes are listed");
        let seventh = known.iter().find(|node| node.node_id == 7).expect("it is connected");
        self.nodes.end(7);
        let end = CertifyEndRequest {
            node_id: 7,
            node_epoch: seventh.node_epoch,
            incarnation_nonce: seventh.incarnation_nonce,
            how: Some(How::Signal(9)),
            ..CertifyEndRequest::default()
        };
        client(Role::Datanode, 7)
            .expect("addresses")
            .certify_end(&end, LOST)
            .await
            .expect("its end is taken");
        self.told("process_ended").await;

        let of_first = self.create(2, 1).await;
        let (opening, cancelled) = (of_first[0], of_first[1]);
        let (stopping, beginning) = (self.create(1, 5).await[0], self.create(1, 4).await[0]);
        for (call, region) in [
            (Call::Open, opening),
            (Call::Flush, cancelled),
            (Call::Close, cancelled),
            (Call::Downgrade, stopping),
            (Call::Upgrade, beginning),
        ] {
            self.nodes.hold(call, region);
        }
        // A node carries out one instruction after another: where one stands still, so do the others. So each of these migrations
        // has a target of its own, and the node with the orders takes part in none.
        for id in 8..=10 {
            self.nodes.begin(id);
        }
        self.cluster.connected(&[1, 2, 3, 4, 5, 8, 9, 10]).await;
        self.cordon("cordon", &[9]).await;
        self.well("node restarting 9 --for 1h --reason new-kernel").await;
        self.well("failover pause --for 1h --reason a-switch-is-replaced").await;
        self.well(&format!("region migrate {opening} --to 8 --reason by-hand")).await;
        let undone = self.well(&format!("region migrate {cancelled} --to 3")).await["procedure_id"].clone();
        eventually(LOST, "the target has opened the region", async || {
            let shown = self.say(&format!("procedure show {undone}")).await.data;
            if shown.contains("\"flushing\"") { Ok(()) } else { Err(shown) }
        })
        .await;
        self.well("node drain 1 --reason new-disks").await;
        // From here on seconds count: each of these waits for so long at most.
        self.well(&format!("procedure cancel {undone} --reason wrong-node")).await;
        self.well(&format!("region migrate {beginning} --to 2")).await;
        self.well(&format!("region migrate {stopping} --to 10")).await;
        let at_work = ["preparing", "undoing", "downgrading", "upgrading", "drain"];
        self.caught("at-work.txt", into, |states| at_work.iter().all(|state| states.contains(*state))).await;
        // Its source does not confirm in time: it is undone, and gets the region back under a raised epoch.
        self.caught("half-undone.txt", into, |states| states.contains("undoing, owes an epoch")).await;
        frontend.stop().await;
    }

    /// Writes down the first moment at which procedures stand so.
    async fn caught(&self, name: &str, into: &Path, wanted: impl Fn(&BTreeSet<String>) -> bool) {
        let (began, etcd) = (now(), self.cluster.etcd.as_ref().expect("an etcd"));
        let latest = async || store(etcd).list("/none").await.expect("etcd responds").revision;
        let mut revision = latest().await;
        loop {
            // Reads every revision, because some states last for one transaction.
            let all = Records::at(etcd, revision).await;
            revision = latest().await.min(revision + 1);
            let states = states(&all);
            if wanted(&states) {
                return all.write(&into.join(name));
            }
            assert!(now().since(began) < LOST, "{name}: the procedures stand at {states:?}");
        }
    }
}

/// Where the procedures stand that are at work.
pub fn states(records: &Records) -> BTreeSet<String> {
    let state = |record: ProcedureRecord| match record.kind {
        Some(Kind::Migration(of)) if of.owes_epoch => format!("{}, owes an epoch", of.state),
        Some(Kind::Migration(of)) => of.state,
        Some(Kind::Drain(_)) => "drain".to_owned(),
        None => "of an unknown kind".to_owned(),
    };
    records.messages::<ProcedureRecord>("procedure/").into_iter().map(|(_, record)| state(record)).collect()
}
