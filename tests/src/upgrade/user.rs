//! A user of keyspaces who has only `metactl` and the datanodes' gRPC service, and so works with the programs of any version.
//! The user remembers every acknowledged put and delete, and can check all of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DeleteRequest, PutRequest, ScanRequest};
use serde_json::Value;
use tokio::process::Command;

use super::stored::disk::get;
use crate::binaries::Programs;
use crate::metactl::{Run, run};
use crate::replica::channel;
use crate::wait::eventually;

/// Deadline of one step. It covers an election and a failover on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Exit code of a command that a safety check rejected. Such a command has changed nothing.
const REJECTED: i32 = 5;

/// A range keyspace and a hash keyspace.
pub const KEYSPACES: [&str; 2] = ["users", "orders"];

/// The first letters of keys. Every range that the tests create contains at least one of them.
const LETTERS: [char; 8] = ['a', 'e', 'h', 'k', 'n', 'q', 't', 'x'];

/// The last acknowledged value of each key, by keyspace. A deleted key has `None`.
pub type Acknowledged = BTreeMap<String, BTreeMap<String, Option<String>>>;

/// A client of one cluster.
pub struct User {
    metactl: PathBuf,
    replicas: String,
    /// The writes that the cluster has acknowledged.
    pub acknowledged: Acknowledged,
}

/// The region that has a key, and the address of its datanode.
pub struct Location {
    /// The key.
    pub key: String,
    /// The region's id.
    pub region: u64,
    /// The datanode's address.
    pub addr: String,
}

impl User {
    /// Uses the `metactl` of these programs with these replicas.
    pub fn new(programs: &Programs, replicas: &[String]) -> User {
        User {
            metactl: programs.path("metactl"),
            replicas: replicas.join(","),
            acknowledged: BTreeMap::new(),
        }
    }

    /// Runs a command of `metactl` once, with JSON output.
    pub async fn attempt(&self, line: &str) -> Run {
        let mut command = Command::new(&self.metactl);
        command.args(line.split_whitespace()).args(["-o", "json"]);
        command.env("METACTL_METASRV", &self.replicas).stdin(std::process::Stdio::null());
        run(command).await
    }

    /// Runs a command that must succeed, and returns its output. Retries while it is rejected, for example because a region is moving.
    pub async fn metactl(&self, line: &str) -> Value {
        let ended = eventually(TIMEOUT, line, async || {
            let ended = self.attempt(line).await;
            if ended.code == REJECTED { Err(ended.said) } else { Ok(ended) }
        })
        .await;
        assert_eq!(ended.code, 0, "{line}: {ended:?}");
        ended.document()
    }

    /// Creates the [`KEYSPACES`] with two regions each.
    pub async fn create_keyspaces(&mut self) {
        self.metactl("keyspace create users --range --at m --wait --yes").await;
        self.metactl("keyspace create orders --hash --regions 2 --wait --yes").await;
        self.write("created").await;
    }

    /// Splits or merges each of the [`KEYSPACES`], at a key and at a hash with this first byte. Then checks all keys and writes.
    pub async fn reshape(&mut self, verb: &str, key: &str, hash: u8) {
        self.metactl(&format!("keyspace {verb} users --at {key} --wait")).await;
        self.metactl(&format!("keyspace {verb} orders --at 0x{hash:02x}00000000000000 --wait")).await;
        self.check().await;
        self.write(&format!("{verb}-{key}")).await;
    }

    /// Adds keys to both keyspaces, and overwrites the keys that every round writes. A lost overwrite shows as an old value.
    pub async fn write(&mut self, round: &str) {
        let known = self.acknowledged.get(KEYSPACES[0]).map_or(0, BTreeMap::len);
        self.set(&["latest", round], Some(format!("{round}-{known}"))).await;
    }

    /// Deletes the keys that a round has added.
    pub async fn delete(&mut self, round: &str) {
        self.set(&[round], None).await;
    }

    async fn set(&mut self, suffixes: &[&str], value: Option<String>) {
        let keys = suffixes.iter().flat_map(|suffix| LETTERS.map(|letter| format!("{letter}-{suffix}")));
        let keys: Vec<String> = keys.collect();
        for keyspace in KEYSPACES {
            eventually(TIMEOUT, &format!("{keyspace} accepts writes"), async || {
                for Location { key, region: region_id, addr } in self.locate(keyspace, &keys).await? {
                    let (mut client, key) = (KeyValueClient::new(channel(&addr)), key.into());
                    let written = match value.clone().map(String::into_bytes) {
                        Some(value) => client.put(PutRequest { region_id, key, value }).await.map(drop),
                        None => client.delete(DeleteRequest { region_id, key }).await.map(drop),
                    };
                    written.map_err(|status| status.to_string())?;
                }
                Ok::<_, String>(())
            })
            .await;
            let written = keys.iter().map(|key| (key.clone(), value.clone()));
            self.acknowledged.entry(keyspace.to_owned()).or_default().extend(written);
        }
    }

    /// Panics unless gets and scans return exactly the acknowledged pairs. Retries a refused read, but never a wrong answer.
    pub async fn check(&self) {
        for (keyspace, expected) in &self.acknowledged {
            let keys: Vec<String> = expected.keys().cloned().collect();
            eventually(TIMEOUT, &format!("{keyspace} can be read"), async || {
                let mut regions = BTreeMap::new();
                for Location { key, region, addr } in self.locate(keyspace, &keys).await? {
                    let found = get(&addr, region, &key).await.map_err(|status| status.to_string())?;
                    assert_eq!(found, expected[&key], "{keyspace}: {key} in region {region}");
                    regions.insert(region, addr);
                }
                let mut scanned = Vec::new();
                for (region_id, addr) in regions {
                    let scan = ScanRequest { region_id, ..ScanRequest::default() };
                    let page = KeyValueClient::new(channel(&addr)).scan(scan).await;
                    let pairs = page.map_err(|status| status.to_string())?.into_inner().pairs;
                    scanned.extend(pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))));
                }
                scanned.sort();
                let pairs = expected.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
                assert_eq!(scanned, Vec::from_iter(pairs), "scans of {keyspace}");
                Ok::<_, String>(())
            })
            .await;
        }
    }

    /// Returns where each key is.
    ///
    /// # Errors
    /// `metactl keyspace locate` fails.
    pub async fn locate(&self, keyspace: &str, keys: &[String]) -> Result<Vec<Location>, String> {
        let located = self.attempt(&format!("keyspace locate {keyspace} {}", keys.join(" "))).await;
        if located.code != 0 {
            return Err(located.said);
        }
        let rows = located.rows();
        assert_eq!(rows.len(), keys.len(), "{located:?}");
        let location = |row: &Value| {
            let (key, addr) = (row["key"].as_str()?.to_owned(), row["node_addr"].as_str()?.to_owned());
            Some(Location { key, region: row["region_id"].as_u64()?, addr })
        };
        rows.iter().map(|row| location(row).ok_or_else(|| format!("no route: {row}"))).collect()
    }

    /// Moves every region of the [`KEYSPACES`] to one datanode.
    pub async fn move_all_to(&self, node: u64) {
        for keyspace in KEYSPACES {
            let regions = self.metactl(&format!("keyspace show {keyspace}")).await;
            let regions = regions.as_array().expect("a list of regions");
            for region in regions.iter().filter(|region| region["node_id"] != node) {
                self.metactl(&format!("region migrate {} --to {node} --wait", region["region_id"])).await;
            }
        }
    }

    /// Saves the acknowledged puts as JSON.
    pub fn save(&self, file: &Path) {
        let json = serde_json::to_string_pretty(&self.acknowledged).expect("strings are JSON");
        std::fs::write(file, json).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    }

    /// Loads the puts that [`User::save`] has saved.
    pub fn load(&mut self, file: &Path) {
        let json = std::fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.acknowledged = serde_json::from_slice(&json).expect("the file lists puts");
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
