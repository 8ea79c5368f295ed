//! One mixed round on a new cluster: run the workload under the schedule, heal, probe every key, and check the histories.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use metasrv_proto::admin::Event;

use super::checker::{Verdict, check};
use super::clients::{Client, Recording, Workload};
use super::frontend::Frontend;
use super::history::{Action, Operation, Outcome};
use super::injector::{Effect, Injected, inject};
use super::keys::{KEYS, Key};
use super::run::{Options, Totals};
use super::schedule::{FULL_LENGTH, Schedule};
use super::staleness::find_stale_reads;
use super::world::{World, read_events};
use crate::chaos::servers::reach;
use crate::wait::now;

/// Number of frontends, each with its own route watch. Odd, so that every frontend has clients of every kind.
const FRONTENDS: usize = 3;

/// Number of clients in a full round.
const CLIENTS: usize = 48;

/// Number of clients in a quick round.
const QUICK_CLIENTS: usize = 12;

/// Length of a quick round's schedule.
const QUICK_LENGTH: Duration = Duration::from_secs(8);

/// Time limit of the search for one key. A key normally takes milliseconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs one round. Prints a summary, and each problem. Keeps the logs, the storage and the histories if there is a problem.
pub async fn run(options: &Options, seed: u64) -> Result<Totals, String> {
    let mut world = World::start(options.storage).await?;
    let schedule = Schedule::draw(seed, if options.quick { QUICK_LENGTH } else { FULL_LENGTH });
    let clients = if options.quick { QUICK_CLIENTS } else { CLIENTS };
    let observed = match observe(&mut world, &schedule, clients, seed, options.followers).await {
        Ok(observed) => observed,
        Err(why) => return Err(format!("{why}; logs are in {}", world.servers.keep_logs())),
    };
    // Stops the processes before the check needs the processors.
    let (directory, compactions) = (world.servers.keep_logs(), world.storage.compactions());
    drop(world);

    let mut histories = vec![Vec::new(); KEYS.len()];
    for (key, operation) in &observed.recording.operations {
        histories[*key].push(*operation);
    }
    histories.iter_mut().for_each(|history| history.sort_by_key(|operation| operation.start));
    let mut totals = observed.totals();
    for (key, history) in KEYS.iter().zip(&histories) {
        totals
            .too_stale
            .extend(find_stale_reads(history).iter().map(|why| format!("key {}: {why}", key.name)));
        let why = match tokio::task::block_in_place(|| check(history, CHECK_TIMEOUT)) {
            Verdict::Linearizable => continue,
            Verdict::NotLinearizable(why) => format!("is not linearizable: {why}"),
            Verdict::Undecided => format!("counts as not linearizable: undecided after {CHECK_TIMEOUT:?}"),
        };
        totals.not_linearizable.push(format!("key {} {why}", key.name));
    }
    println!("{}", observed.summary());
    if let Some(compactions) = compactions {
        println!("  {compactions} compactions");
        totals.problems.extend((compactions == 0 && !options.quick).then(|| "no compaction ran".to_owned()));
    }
    totals.violations().for_each(|violation| println!("  {violation}"));
    if totals.violations().next().is_some() || !totals.missing_kinds().is_empty() || options.keep {
        let saved = observed.save(Path::new(&directory), &schedule, &histories);
        saved.unwrap_or_else(|error| eprintln!("error: cannot save the histories: {error}"));
        println!("  histories, faults and logs are in {directory}");
    } else if let Err(error) = std::fs::remove_dir_all(&directory) {
        eprintln!("error: cannot remove {directory}: {error}");
    }
    Ok(totals)
}

/// The raw results of a round.
struct Observed {
    /// Wall-clock time of the round's start, to relate the recorded times to the logs.
    started_at: SystemTime,
    recording: Recording,
    injected: Injected,
    events: Vec<Event>,
    without_writer: Vec<String>,
    problems: Vec<String>,
}

async fn observe(
    world: &mut World,
    schedule: &Schedule,
    clients: usize,
    seed: u64,
    followers: bool,
) -> Result<Observed, String> {
    world.create_keyspaces(followers.into()).await?;
    let mut frontends = Vec::new();
    for _ in 0..FRONTENDS {
        frontends.push(Arc::new(Frontend::connect(&world.servers.addrs()).await?));
    }
    let operator = Frontend::connect(&world.servers.addrs()).await?;
    let (origin, started_at) = (now(), SystemTime::now());
    let mut workload = Workload::start(&frontends, clients, seed, origin, followers);
    let injected = inject(world, &operator, schedule, origin).await;

    let mut problems: Vec<String> =
        injected.crashed.iter().map(|target| format!("{target} exited without being killed")).collect();
    problems.extend(world.recovered(&operator.client).await.err());
    let mut recording = workload.stop().await?;
    let mut without_writer = Vec::new();
    let probes = KEYS.iter().zip(frontends.iter().cycle()).map(async |(key, frontend)| {
        let mut client = workload.client(frontend);
        (probe(&mut client, key).await, client.recording)
    });
    for (probed, requests) in join_all(probes).await {
        without_writer.extend(probed.err());
        recording.extend(requests);
    }
    problems
        .extend(recording.foreign_keys.iter().map(|key| format!("a scan returned the unknown key {key}")));
    problems.extend(world.restart_crashed().iter().map(|target| format!("{target} exited after the faults")));

    let operations = operator.client.operations();
    let checked = reach("the store is checked", async || {
        operations.check_store().await.map_err(|error| error.to_string())
    });
    match checked.await {
        Ok(checked) => problems.extend(checked.findings.iter().map(|found| format!("store: {found:?}"))),
        Err(why) => problems.push(why),
    }
    let mut events = Vec::new();
    let listed = reach("the events are listed", async || read_events(&operator.client, &mut events).await);
    problems.extend(listed.await.err());
    Ok(Observed { started_at, recording, injected, events, without_writer, problems })
}

/// Reads, writes and reads the key again, retrying each request. The first read shows a lost write that the put would hide.
async fn probe(client: &mut Client, key: &Key) -> Result<(), String> {
    for is_put in [false, true, false] {
        let goal = format!("key {} is {}", key.name, if is_put { "writable" } else { "readable" });
        reach(&goal, async || {
            let result = if is_put { client.put(key).await } else { client.get(key, None).await };
            result.map_err(|error| error.to_string())
        })
        .await?;
    }
    Ok(())
}

impl Observed {
    fn totals(&self) -> Totals {
        let Recording { puts, gets, scans, .. } = self.recording;
        let mut totals = Totals {
            operations: puts + gets + scans,
            follower_gets: self.recording.follower_gets,
            without_writer: self.without_writer.clone(),
            problems: self.problems.clone(),
            ..Totals::default()
        };
        let effects = &self.injected.effects;
        for effect in effects {
            let overlaps = |other: &Effect| {
                other.lane != effect.lane && other.start < effect.end && effect.start < other.end
            };
            let count = totals.faults.entry(effect.kind).or_default();
            count.took_effect += 1;
            count.overlapped += u64::from(effects.iter().any(overlaps));
        }
        totals
    }

    fn summary(&self) -> String {
        let Recording { puts, gets, scans, follower_gets, operations, .. } = &self.recording;
        let attempts = |wanted| {
            let has_outcome = |action| matches!(action, Action::Put(_, outcome) if outcome == wanted);
            operations.iter().filter(|(_, operation)| has_outcome(operation.action)).count()
        };
        let events = |kind| self.events.iter().filter(|event| event.kind == kind).count();
        format!(
            "  {puts} puts, {gets} gets ({follower_gets} at followers), {scans} scans; {} put attempts refused, {} unknown\n  \
             {} faults; {} leader changes, {} regions failed over, {} migrated",
            attempts(Outcome::Refused),
            attempts(Outcome::Unknown),
            self.injected.effects.len(),
            events("leader_changed").saturating_sub(1),
            events("region_failed_over"),
            events("region_migrated"),
        )
    }

    /// Writes the schedule, the faults, the events and each key's history next to the logs.
    fn save(
        &self,
        directory: &Path,
        schedule: &Schedule,
        histories: &[Vec<Operation>],
    ) -> std::io::Result<()> {
        let header = format!("# seconds since {}\n", humantime::format_rfc3339_micros(self.started_at));
        let write = |name: &str, lines: &mut dyn Iterator<Item = String>| {
            std::fs::write(directory.join(name), lines.fold(header.clone(), |text, line| text + &line + "\n"))
        };
        write("schedule.txt", &mut schedule.to_string().lines().map(str::to_owned))?;
        let effects = self.injected.effects.iter().map(|Effect { kind, start, end, detail, .. }| {
            format!("{:.6}..{:.6} {kind} {detail}", start.as_secs_f64(), end.as_secs_f64())
        });
        let abandoned = self.injected.abandoned.iter().map(|step| format!("abandoned: {step}"));
        write("faults.txt", &mut effects.chain(abandoned))?;
        let mut events =
            self.events.iter().map(|Event { at_ms, kind, region_id, node_id, epoch, why, .. }| {
                let at =
                    (SystemTime::UNIX_EPOCH + Duration::from_millis(*at_ms)).duration_since(self.started_at);
                let at = at.unwrap_or_default().as_secs_f64();
                format!("{at:.3} {kind} (datanode {node_id}, region {region_id}, epoch {epoch}) {why}")
            });
        write("events.txt", &mut events)?;
        std::fs::create_dir(directory.join("histories"))?;
        for (key, history) in KEYS.iter().zip(histories) {
            write(&format!("histories/{}.txt", key.name), &mut history.iter().map(Operation::to_string))?;
        }
        Ok(())
    }
}
