//! The check at the end of a run: every key is read back from the storage, and its history must be linearizable.
//!
//! The metadata must be consistent too. All datanodes are killed and restarted before the keys are read.
//!
//! | Operation | Rule |
//! | --- | --- |
//! | Acknowledged put | Takes effect between its request and its response |
//! | Put that the `Router` retried, or that returned `TimedOut` or `Busy` | Never takes effect |
//! | Put with any other error | Takes effect at most once, at any time after its request |
//! | Strict get | Returns the value at some instant of the call. A follower may show a running put before the writer does |
//! | Get with a `max_age` | Returns no value that was overwritten more than `max_age` before the request |
//! | Scan | Each page counts as a get of every key in its range |
//!
//! A key counts as not linearizable if the search for an order takes more than 10 s. Each key is checked separately, so the
//! values in one scan need not come from the same instant.

pub mod history;
pub mod linearizability;
pub mod staleness;

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_tests::wait::reach;

use self::history::{Counts, Operation, Recording};
use self::linearizability::Verdict;
use crate::order::Options;
use crate::text;
use crate::workload::Key;
use crate::workload::client::Client;
use crate::world::World;
use crate::world::outage::{Outage, Target};

/// Time limit of the search for one key. A key normally takes milliseconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of keys that are read back at the same time.
const CONCURRENT_READS: usize = 16;

/// With more keys than this, only the histories with a violation are saved.
const MAX_SAVED_HISTORIES: usize = 1_000;

/// Number of violations that are printed. `violations.txt` has all of them.
const PRINTED_VIOLATIONS: usize = 20;

/// The results of the check.
#[derive(Clone, Default, Debug)]
pub struct Findings {
    /// The numbers of successful requests.
    pub counts: Counts,
    /// One line for each key whose history is not linearizable, or undecided. A lost put makes its key count here.
    pub not_linearizable: Vec<String>,
    /// One line for each get that returned a value older than its `max_age`.
    pub too_stale: Vec<String>,
    /// One line for each key whose stored balance is not the sum of its stored deposits.
    pub wrong_balances: Vec<String>,
    /// The inconsistencies that the leader found in the metadata.
    pub in_metadata: Vec<String>,
    /// Other failures: a crashed process, a cluster that did not recover, a scanned key that no client wrote.
    pub problems: Vec<String>,
}

impl Findings {
    /// Returns all violations.
    pub fn violations(&self) -> impl Iterator<Item = &String> {
        [&self.not_linearizable, &self.too_stale, &self.wrong_balances, &self.in_metadata, &self.problems]
            .into_iter()
            .flatten()
    }

    /// Adds the results of another check, with `label` before each violation.
    pub fn add(&mut self, other: Findings, label: &str) {
        let labelled = |lines: Vec<String>| lines.into_iter().map(move |line| format!("{label}{line}"));
        self.counts.puts += other.counts.puts;
        self.counts.gets += other.counts.gets;
        self.counts.scans += other.counts.scans;
        self.counts.follower_gets += other.counts.follower_gets;
        self.not_linearizable.extend(labelled(other.not_linearizable));
        self.too_stale.extend(labelled(other.too_stale));
        self.wrong_balances.extend(labelled(other.wrong_balances));
        self.in_metadata.extend(labelled(other.in_metadata));
        self.problems.extend(labelled(other.problems));
    }
}

/// Checks a world whose faults are healed and whose workload has stopped, and stops the world. Prints the violations.
///
/// Keeps the logs, the storage and the histories after a violation, and if `has_missed` or `--keep` is set.
pub async fn verify(mut world: World, client: &Client, options: &Options, has_missed: bool) -> Findings {
    let mut findings = Findings::default();
    let read_back = read_back(&mut world, client, options.plant_lost_write, &mut findings).await;
    findings.problems.extend(read_back.err());

    let recording = std::mem::take(&mut *client.recording.lock());
    let checked = tokio::task::spawn_blocking(move || check_histories(recording)).await;
    let (recording, mut in_histories) = checked.expect("the checker does not panic");
    if world.may_lose_writes() {
        println!(
            "  {} keys lost writes with the asynchronous standby, as they may",
            in_histories.not_linearizable.len()
        );
        (in_histories.not_linearizable, in_histories.too_stale) = Default::default();
    }
    findings.add(in_histories, "");

    findings.violations().take(PRINTED_VIOLATIONS).for_each(|violation| println!("  {violation}"));
    if findings.violations().next().is_some() || has_missed || options.keep {
        world.save("violations.txt", findings.violations().cloned());
        for (key, history) in &recording.histories {
            let is_violated =
                || findings.violations().any(|line| line.starts_with(&format!("key {} ", key.name)));
            if recording.histories.len() <= MAX_SAVED_HISTORIES || is_violated() {
                world.save(&format!("histories/{}.txt", key.name), history.iter().map(Operation::to_string));
            }
        }
        println!("  histories and logs are in {}", world.keep_logs().await);
    }
    findings
}

/// Kills and restarts all datanodes, so that no value survives only in memory. Then reads every key.
async fn read_back(
    world: &mut World,
    client: &Client,
    plant: bool,
    findings: &mut Findings,
) -> Result<(), String> {
    let keys: Vec<Key> = client.recording.lock().histories.keys().cloned().collect();
    if plant {
        plant_lost_write(client, keys.first().ok_or("no key was used")?).await?;
    }
    findings.problems.extend(find_crashes(world).await?);
    findings.in_metadata = world.findings().await?;
    findings.wrong_balances = world.storage.wrong_balances().await?;
    for id in world.ids() {
        world.bounce(Target::Datanode(id), Outage::Kill).await?;
    }
    let read = async |key: &Key| {
        let get = async || client.get(key, None, None).await.map_err(text);
        reach(&format!("key {} is readable after a restart of all datanodes", key.name), get).await.map(drop)
    };
    stream::iter(&keys).map(read).buffer_unordered(CONCURRENT_READS).try_collect::<()>().await?;
    findings.problems.extend(find_crashes(world).await?);
    Ok(())
}

/// Restarts each process that has exited without being told to, and returns one line for each.
pub async fn find_crashes(world: &mut World) -> Result<Vec<String>, String> {
    Ok(world
        .restart_crashed()
        .await?
        .iter()
        .map(|target| format!("{target} exited without being killed"))
        .collect())
}

/// Acknowledges two puts, and then returns the key to the first value without recording that.
async fn plant_lost_write(client: &Client, key: &Key) -> Result<(), String> {
    let put = async || client.put(key, None).await.map_err(text);
    reach("the first put is acknowledged", put).await?;
    let first =
        reach("the first put is read", async || client.get(key, None, None).await.map_err(text)).await?;
    reach("the second put is acknowledged", put).await?;
    let value = first.value.ok_or("the first put is missing")?;
    reach("the second put is undone", async || client.overwrite(key, value).await.map_err(text)).await?;
    println!("  planted a lost write in key {}", key.name);
    Ok(())
}

fn check_histories(mut recording: Recording) -> (Recording, Findings) {
    let mut findings = Findings { counts: recording.counts, ..Findings::default() };
    for (Key { name, .. }, history) in &mut recording.histories {
        history.sort_by_key(|operation| operation.start);
        let stale = staleness::find_stale_reads(history);
        findings.too_stale.extend(stale.iter().map(|why| format!("key {name} is too stale: {why}")));
        findings.not_linearizable.extend(match linearizability::check(history, SEARCH_TIMEOUT) {
            Verdict::Linearizable => None,
            Verdict::NotLinearizable(why) => Some(format!("key {name} is not linearizable: {why}")),
            Verdict::Undecided => {
                Some(format!("key {name} counts as not linearizable: undecided after {SEARCH_TIMEOUT:?}"))
            }
        });
    }
    findings
        .problems
        .extend(recording.foreign_keys.iter().map(|key| format!("a scan returned the unknown key {key}")));
    (recording, findings)
}
