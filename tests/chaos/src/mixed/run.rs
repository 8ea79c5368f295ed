//! Runs the rounds, each on a new world, prints the figures, and decides whether the run passed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::figures::Figures;
use metasrv_tests::shard::replication::Standby;
use metasrv_tests::wait::{now, reach};

use super::Mixed;
use super::faults::end_drain;
use super::injector::{Effect, inject};
use super::schedule::{FULL_LENGTH, Schedule, kinds, needs_standby};
use crate::check::history::Counts;
use crate::check::{Findings, verify};
use crate::order::Order;
use crate::report::count;
use crate::storage::StorageKind;
use crate::text;
use crate::workload::Key;
use crate::workload::client::Client;
use crate::workload::registers::{REGISTERS, Registers};
use crate::world::{Setup, World};

/// Operations with a definite result that a full run needs per round. Fewer would pass the checker too easily.
const OPERATIONS_PER_ROUND: u64 = 10_000;

/// The same for a quick run, which may use debug builds on a busy machine.
const OPERATIONS_PER_QUICK_ROUND: u64 = 300;

/// Number of clients in a full round.
const CLIENTS: usize = 48;

/// Number of clients in a quick round.
const QUICK_CLIENTS: usize = 12;

/// Length of a quick round's schedule.
const QUICK_LENGTH: Duration = Duration::from_secs(8);

/// The number of faults of one kind.
#[derive(Clone, Copy, Default, Debug)]
pub struct FaultCount {
    /// Faults that took effect.
    pub took_effect: u64,
    /// Those of them that overlapped a fault of another lane.
    pub overlapped: u64,
}

/// The results of the rounds so far.
#[derive(Clone, Default, Debug)]
pub struct Totals {
    /// The results of the checks.
    pub findings: Findings,
    /// The faults by kind.
    pub faults: BTreeMap<&'static str, FaultCount>,
    /// One line for each key that could not be read and written after healing.
    pub without_writer: Vec<String>,
}

impl Totals {
    /// Returns the reasons for which a run with these totals fails. A run without any passes.
    pub fn misses(&self, order: &Order<Mixed>) -> Vec<String> {
        let options = &order.options;
        let mut misses: Vec<String> =
            self.findings.violations().chain(&self.without_writer).cloned().collect();
        let per_round = if options.quick { OPERATIONS_PER_QUICK_ROUND } else { OPERATIONS_PER_ROUND };
        let needed = per_round.saturating_mul(order.rounds_of(Mixed::Mixed) as u64);
        if self.operations() < needed {
            misses
                .push(format!("{} operations had a definite result; {needed} are needed", self.operations()));
        }
        // Followers on a bucket need not serve reads.
        if !options.no_followers
            && order.storages[0] != StorageKind::S3
            && self.findings.counts.follower_gets == 0
        {
            misses.push("no follower served a get".to_owned());
        }
        let missing = kinds(options).into_iter().filter(|kind| !self.faults.contains_key(kind));
        misses.extend(missing.map(|kind| format!("no {kind} took effect")));
        if options.only.is_empty() && self.faults.values().all(|count| count.overlapped == 0) {
            misses.push("no two faults overlapped".to_owned());
        }
        misses
    }

    fn operations(&self) -> u64 {
        let Counts { puts, gets, scans, .. } = self.findings.counts;
        puts + gets + scans
    }
}

/// Runs all rounds, also after one has failed. Returns the figures, and whether the run passed.
pub async fn run(order: &Order<Mixed>) -> (Figures, bool) {
    let (mut totals, options, rounds) = (Totals::default(), &order.options, order.rounds_of(Mixed::Mixed));
    let first_seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut flags = format!("--storage {}", order.storages[0]);
    flags.extend(
        [
            (options.quick, " --quick"),
            (options.no_followers, " --no-followers"),
            (options.leases, " --leases"),
        ]
        .map(|(is_set, flag)| if is_set { flag } else { "" }),
    );
    flags.extend(options.only.iter().map(|kind| format!(" --only {kind}")));
    flags.extend(options.with.iter().map(|kind| format!(" --with {kind}")));
    let standbys = match options.standby {
        None if needs_standby(options) => vec![Some(Standby::Sync), Some(Standby::Async)],
        chosen => vec![chosen],
    };
    for (round, standby) in
        (1..=rounds).flat_map(|round| standbys.iter().map(move |standby| (round, *standby)))
    {
        let seed = first_seed.wrapping_add(round as u64 - 1);
        let mode = standby.map(|mode| format!(" --standby {mode:?}").to_lowercase()).unwrap_or_default();
        println!(
            "mixed, round {round} of {rounds}; to repeat: make chaos FAULT=mixed ROUNDS=1 ARGS=\"--seed {seed} {flags}{mode}\""
        );
        if let Err(why) = run_round(order, seed, standby, &mut totals).await {
            println!("  {why}");
            totals.findings.problems.push(format!("seed {seed}: {why}"));
        }
    }
    println!("\n{:<20} {:>11} {:>18}", "fault", "took effect", "overlapped another");
    for kind in kinds(options) {
        let FaultCount { took_effect, overlapped } = totals.faults.get(kind).copied().unwrap_or_default();
        println!("{kind:<20} {took_effect:>11} {overlapped:>18}");
    }
    let (mut figures, findings) = (Figures::default(), &totals.findings);
    let faults: u64 = totals.faults.values().map(|count| count.took_effect).sum();
    figures.add("mixed_operations", count(totals.operations()), "operations");
    figures.add("mixed_follower_gets", count(findings.counts.follower_gets), "gets");
    figures.add("mixed_faults", count(faults), "faults");
    figures.add("mixed_keys_not_linearizable", count(findings.not_linearizable.len()), "keys");
    figures.add("mixed_reads_too_stale", count(findings.too_stale.len()), "gets");
    figures.add("mixed_keys_without_writer", count(totals.without_writer.len()), "keys");
    if order.storages[0] == StorageKind::Postgres {
        figures.add("mixed_wrong_balances", count(findings.wrong_balances.len()), "keys");
    }
    figures.add(
        "mixed_other_failures",
        count(findings.problems.len() + findings.in_metadata.len()),
        "failures",
    );
    let misses = totals.misses(order);
    misses.iter().for_each(|miss| eprintln!("error: {miss}"));
    println!("mixed {}", if misses.is_empty() { "passed" } else { "FAILED" });
    (figures, misses.is_empty())
}

/// Runs the workload under a schedule, heals, probes every key, and checks the histories.
async fn run_round(
    order: &Order<Mixed>,
    seed: u64,
    standby: Option<Standby>,
    totals: &mut Totals,
) -> Result<(), String> {
    let (options, storage, datanodes) = (&order.options, order.storages[0], order.scale().nodes);
    let setup = Setup {
        storage,
        standby,
        datanodes,
        is_isolated: true,
        has_two_keyspaces: true,
        compacts_often: true,
        keeps_to_leases: options.leases,
        ..Setup::default()
    };
    let mut world = World::start(setup).await?;
    let (length, clients) =
        if options.quick { (QUICK_LENGTH, QUICK_CLIENTS) } else { (FULL_LENGTH, CLIENTS) };
    let workload = Registers::start(&world, clients, seed, !options.no_followers).await;
    let mut workload = world.explain(workload).await?;
    let schedule = Schedule::draw(seed, length, options);
    let began = now().since(world.origin).as_secs_f64();
    world.save("schedule.txt", [format!("# The times below count from {began:.3}."), schedule.to_string()]);
    let (mut world, injected) = inject(world, &workload.frontends[0], &schedule).await;

    let (effects, origin) = (&injected.effects, world.origin);
    let lines = effects.iter().map(|Effect { kind, start, end, detail, .. }| {
        format!(
            "{:.6}..{:.6} {kind} {detail}",
            start.since(origin).as_secs_f64(),
            end.since(origin).as_secs_f64()
        )
    });
    world.save("faults.txt", lines.chain(injected.abandoned.iter().map(|step| format!("abandoned: {step}"))));
    for effect in effects {
        let overlaps = |other: &Effect| {
            other.lane != effect.lane && other.start < effect.end && effect.start < other.end
        };
        let count = totals.faults.entry(effect.kind).or_default();
        count.took_effect += 1;
        count.overlapped += u64::from(effects.iter().any(overlaps));
    }

    let mut problems = injected.crashes;
    problems.extend(recover(&mut world).await.unwrap_or_else(|why| vec![why]));
    problems.extend(workload.stop().await.err());
    let probes =
        REGISTERS.iter().zip(workload.frontends.iter().cycle()).map(|(it, client)| probe(client, &it.key));
    let without_writer: Vec<String> = join_all(probes).await.into_iter().filter_map(Result::err).collect();
    let events = world.events().await.unwrap_or_default();
    let [leaders, failed_over, migrated] = ["leader_changed", "region_failed_over", "region_migrated"]
        .map(|kind| events.iter().filter(|it| it.kind == kind).count());
    let changes = leaders.saturating_sub(1);
    println!(
        "  {} faults; {changes} leader changes, {failed_over} regions failed over, {migrated} migrated",
        effects.len()
    );
    if standby.is_some() {
        let rewinds = events.iter().filter(|it| it.kind == "storage_rewound").count();
        println!("  {rewinds} events storage_rewound");
        problems.extend(
            (rewinds > 0 && !world.may_lose_writes())
                .then(|| "a node reported a rewind of the storage".to_owned()),
        );
    }
    if let Some(compactions) = world.storage.compactions() {
        println!("  {compactions} compactions");
        problems.extend((compactions == 0 && !options.quick).then(|| "no compaction ran".to_owned()));
    }

    problems.iter().chain(&without_writer).for_each(|problem| println!("  {problem}"));
    let lacks_a_kind = kinds(options).iter().any(|kind| effects.iter().all(|effect| effect.kind != *kind));
    let has_missed = lacks_a_kind || !problems.is_empty() || !without_writer.is_empty();
    let mut findings = verify(world, &workload.frontends[0], options, has_missed).await;
    let Counts { puts, gets, scans, follower_gets } = findings.counts;
    println!("  {puts} puts, {gets} gets ({follower_gets} at followers), {scans} scans");
    findings.problems.extend(problems);
    totals.findings.add(findings, &format!("seed {seed}: "));
    totals.without_writer.extend(without_writer.iter().map(|line| format!("seed {seed}: {line}")));
    Ok(())
}

/// Waits until the world has recovered. Returns one line for each process that has crashed.
async fn recover(world: &mut World) -> Result<Vec<String>, String> {
    let crashes = crate::check::find_crashes(world).await?;
    world.wait_for_servers().await?;
    // A request that timed out may have started a drain after its step ended.
    reach("no datanode is cordoned", async || {
        for node in world.nodes().await?.iter().filter(|node| node.duty != "open") {
            end_drain(&world.meta, node.node_id).await?;
        }
        Ok(())
    })
    .await?;
    world.recovered().await?;
    Ok(crashes)
}

/// Reads, writes and reads the key again, retrying each request. The first read shows a lost write that the put would hide.
async fn probe(client: &Client, key: &Key) -> Result<(), String> {
    let get = async || client.get(key, None, None).await.map(drop).map_err(text);
    reach(&format!("key {} is readable", key.name), get).await?;
    reach(&format!("key {} is writable", key.name), async || client.put(key, None).await.map_err(text))
        .await?;
    reach(&format!("key {} is readable", key.name), get).await
}
