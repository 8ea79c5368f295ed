//! What commands print as JSON, and how they end: each is run once on a small cluster, in an order in which it has something to say.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::Value;
use tokio::process::Command;

use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::metactl::{Run, run};

/// What came of it.
#[derive(Default)]
pub struct Asked {
    /// `metactl node list: [].addr is text`.
    pub fields: BTreeSet<String>,
    /// `4 metactl region show 424242`.
    pub exits: BTreeSet<String>,
}

/// With a region 1 on node 1, and one more on node 2. What is in braces is not part of the command's name.
const WELL: [&str; 36] = [
    "status",
    "doctor",
    "top {--once}",
    "member list",
    "leader show",
    "node list",
    "node show {1}",
    "region list",
    "region show {1}",
    "route list",
    "why region {1}",
    "plan drain {1}",
    "failover show",
    "failover pause {--for 1m --reason a-test}",
    "failover resume",
    "maintenance {on}",
    "maintenance {off}",
    "node restarting {1 --for 1m}",
    "node restarting {1 --cancel}",
    "node cordon {1}",
    "node uncordon {1}",
    "rebalance {--dry-run}",
    "log-level {}",
    "log-level {debug --for 1s}",
    "region migrate {1 --to 2 --wait}",
    "node drain {2 --wait}",
    "rebalance {}",
    "node uncordon {2}",
    "history region {1}",
    "events",
    "fsck",
    "wait {--for idle}",
    "wait {--for leader}",
    "region drop {2 --yes}",
    "debug bundle {--directory bundle}",
    "cert dev {--directory certificates}",
];

/// What cannot be done, or asks for what is not there.
const REFUSED: [&str; 14] = [
    "region show {424242}",
    "region migrate {424242}",
    "region create {--count 0}",
    "region create {--count 1 --on 424242}",
    "region drop {1}",
    "node show {424242}",
    "node decommission {1 --yes}",
    "procedure show {424242}",
    "history region {424242 --at 2001-01-01T00:00:00Z}",
    "leader transfer",
    "nonsense",
    "snapshot show {absent}",
    "snapshot show {datanode-1.log}",
    "status {--metasrv 127.0.0.1:1}",
];

/// Commands that 4e1560b added, in an order in which each succeeds. Region 1 stays on datanode 1.
const WITH_KEYSPACES: [&str; 24] = [
    "region create {--count 1 --on 1 --wait}",
    "fencing show",
    "fencing on",
    "keyspace create {users --range --auto advise --wait --yes}",
    "keyspace create {orders --hash --regions 2 --wait --yes}",
    "keyspace split {users --at m --dry-run}",
    "keyspace split {users --at m --wait}",
    "keyspace split {users --at t --wait}",
    "keyspace merge {users --at t --dry-run}",
    "keyspace merge {users --at t --wait}",
    "keyspace set {users --weight 150 --max-bytes 10GiB}",
    "keyspace list",
    "keyspace show {users}",
    "keyspace locate {users alice}",
    "keyspace advise {users}",
    "keyspace drop {orders --yes}",
    "region show {2}",
    "route list",
    "events {--each}",
    "logs",
    "nodes",
    "why {1}",
    "wait {--for healthy}",
    "completions {bash}",
];

/// Commands that 4e1560b added, with arguments that are rejected.
const REFUSED_WITH_KEYSPACES: [&str; 8] = [
    "keyspace show {absent}",
    "keyspace locate {absent alice}",
    "keyspace create {users --hash --yes}",
    "keyspace create {7 --hash --yes}",
    "keyspace split {users --at m}",
    "keyspace merge {users --at q}",
    "keyspace drop {users}",
    "region accept-loss {1 --reason a-test}",
];

/// Commands that 0d3ef40 added. They run after the console has drained datanode 1.
const WITH_FOLLOWERS: [&str; 17] = [
    "balance off",
    "balance show",
    "node uncordon {1}",
    "region create {--count 1 --on 2 --group logs --wait}",
    "region set {--group logs --followers 1}",
    "region set {1 --followers 5}",
    "region set {424242 --followers 1}",
    "keyspace set {users --followers 1}",
    "region unpin {1}",
    "region unpin {424242}",
    "region list {--no-writer}",
    "balance advise",
    "balance on",
    "balance reset",
    "fencing on {--dry-run}",
    "snapshot confirm {--dry-run}",
    "snapshot confirm",
];

/// Commands of `datanode` that 0d3ef40 added.
const DATANODE_CLIENT: [&str; 7] = [
    "datanode put --keyspace users ada lovelace",
    "datanode get --keyspace users ada",
    "datanode get --keyspace users ada --max-age 5s",
    "datanode scan --keyspace users",
    "datanode delete --keyspace users grace",
    "datanode get --keyspace users grace",
    "datanode get --keyspace absent ada",
];

/// Command lines of the other programs that need no cluster.
const OTHER_PROGRAMS: [&str; 5] = [
    "metasrv config show --embedded store -o json",
    "metasrv config check --region-lease never",
    "metasrv nonsense",
    "datanode inspect regions",
    "datanode nonsense",
];

/// Asks a cluster of one replica in embedded mode and two datanodes. Its replica has ended afterwards.
pub async fn of(programs: &Programs, cluster: &mut Cluster) -> Asked {
    let mut asked = Asked::default();
    for node in [1, 2] {
        asked
            .run(programs, cluster, &format!("region create {{--count 1 --on {node} --group a --wait}}"))
            .await;
    }
    for line in WELL.iter().chain(&REFUSED) {
        asked.run(programs, cluster, line).await;
    }
    // A migration does not end while its target stands still.
    cluster.datanode(2).process().signal(Signal::STOP);
    let begun = asked.run(programs, cluster, "region migrate {1 --to 2}").await;
    let procedure = begun.document()["procedure_id"].as_u64().unwrap_or_default();
    asked.run(programs, cluster, "procedure list").await;
    asked.run(programs, cluster, &format!("procedure show {{{procedure}}}")).await;
    asked.run(programs, cluster, "wait {--for idle --timeout 1s}").await;
    asked.run(programs, cluster, &format!("procedure cancel {{{procedure}}}")).await;
    cluster.datanode(2).process().signal(Signal::CONT);
    let process = cluster.replicas[0].process.take().expect("it runs");
    process.terminate(crate::cluster::ELECTED).await;
    let store = format!("--embedded {}", cluster.directory().join("embedded").display());
    for line in ["save {a.snapshot STORE}", "show {a.snapshot}", "restore {a.snapshot STORE --replace --yes}"]
    {
        asked.run(programs, cluster, &format!("snapshot {}", line.replace("STORE", &store))).await;
    }
    asked
}

impl Asked {
    /// Adds the commands of keyspaces and fencing, on a new cluster with two datanodes. Leaves the keyspace `users` behind.
    pub async fn keyspaces(&mut self, programs: &Programs, cluster: &Cluster) {
        for line in WITH_KEYSPACES.iter().chain(&REFUSED_WITH_KEYSPACES).chain(&["fencing off"]) {
            self.run(programs, cluster, line).await;
        }
        self.run_others(programs, cluster, &OTHER_PROGRAMS).await;
    }

    /// Adds the commands of balancing, followers and the datanode's client, on the cluster of [`Asked::keyspaces`].
    pub async fn followers(&mut self, programs: &Programs, cluster: &Cluster) {
        self.run_others(programs, cluster, &DATANODE_CLIENT).await;
        for line in WITH_FOLLOWERS {
            self.run(programs, cluster, line).await;
        }
    }

    /// Adds the commands that ec2f32e added, on the cluster of [`Asked::followers`].
    pub async fn recovery(&mut self, programs: &Programs, cluster: &Cluster) {
        for line in [
            "region retry {1}",
            "region retry {424242}",
            "init {--hosts a,b}",
            "host update {--directory absent}",
        ] {
            self.run(programs, cluster, line).await;
        }
    }

    async fn run_others(&mut self, programs: &Programs, cluster: &Cluster, lines: &[&str]) {
        for line in lines {
            let (program, arguments) = line.split_once(' ').expect("a program and its arguments");
            let mut command = Command::new(programs.path(program));
            command.args(arguments.split(' ')).current_dir(cluster.directory());
            command.env("METACTL_METASRV", cluster.addrs().join(","));
            let ended = run(command).await;
            self.exits.insert(format!("{} {line}", ended.code));
            if let Ok(document) = serde_json::from_str(&ended.data) {
                fields(&document, &format!("{line}: "), &mut self.fields);
            }
        }
    }

    async fn run(&mut self, programs: &Programs, cluster: &Cluster, line: &str) -> Run {
        let name = line.split('{').next().unwrap_or_default().trim();
        let words = line.replace(['{', '}'], "");
        let mut command = Command::new(programs.path("metactl"));
        command.args(words.split_whitespace()).args(["-o", "json"]).current_dir(cluster.directory());
        command.env("METACTL_METASRV", cluster.addrs().join(",")).stdin(std::process::Stdio::null());
        let said = run(command).await;
        // Numbers of procedures and names of directories differ from run to run.
        let stable =
            |word: &&str| word.parse::<u64>().is_ok_and(|number| number > 424_242) || word.starts_with('/');
        let shown: Vec<&str> =
            words.split_whitespace().map(|word| if stable(&word) { "…" } else { word }).collect();
        self.exits.insert(format!("{} metactl {}", said.code, shown.join(" ")));
        if let Ok(document) = serde_json::from_str(&said.data) {
            fields(&document, &format!("metactl {name}: "), &mut self.fields);
        }
        said
    }
}

/// The fields of a document, with what they hold.
pub fn fields(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(members) => {
            for (name, value) in members {
                // The console's stream has objects whose keys are ids.
                let name =
                    if name.contains(|c: char| c.is_ascii_digit()) && value.is_object() { "*" } else { name };
                fields(value, &format!("{path}.{name}"), found);
            }
            return;
        }
        Value::Array(values) => {
            for value in values {
                fields(value, &format!("{path}[]"), found);
            }
            "a list"
        }
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
    };
    found.insert(format!("{path} is {kind}"));
}
