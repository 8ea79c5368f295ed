//! `make chaos [FAULT=…] [ROUNDS=…]`: real faults, and what they cost the whole system, measured from outside.
//!
//! Those of leaders and of etcd have one world, with 200 datanodes (`tests/src/chaos/`), those whose names begin with
//! `region-` another one, with regions that are written to (`tests/src/chaos/region/`), and `keyspace-` a third one, whose regions are split and merged
//! (`tests/src/chaos/keyspace/`). `mixed` overlaps all kinds of faults, and checks each key for linearizability (`tests/src/chaos/mixed/`).
//! `fleet-` measures balancing and gray failures on an S3 server and on PostgreSQL (`tests/src/chaos/fleet/`).
//! `follower-` measures warm failovers and follower reads on a directory and on PostgreSQL (`tests/src/chaos/follower/`).
//!
//! Prints a line for each round, the figures, and a table for each world; writes `figures/chaos.json` in the target directory,
//! and after all faults of a world its report there: `leader-faults.md` or `region-faults.md`. The exit code says whether
//! safety held; times are met or missed.

use std::process::ExitCode;

use clap::{Parser, ValueEnum as _};
use metasrv_tests::chaos::fault::Fault;
use metasrv_tests::chaos::fleet::fault::FleetFault;
use metasrv_tests::chaos::follower::fault::FollowerFault;
use metasrv_tests::chaos::keyspace::fault::KeyspaceFault;
use metasrv_tests::chaos::order::{Kind, Order};
use metasrv_tests::chaos::region::fault::RegionFault;
use metasrv_tests::chaos::world::Scale;
use metasrv_tests::chaos::{fleet, follower, keyspace, mixed, network, region, run};
use metasrv_tests::figures::Figures;
use metasrv_tests::machine;
use tokio::signal::unix::{SignalKind, signal};

/// As the programs have it that embed the SDK.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The command line is wrong, or a tool is missing: EX_USAGE of sysexits.h. Nothing was started.
const USAGE: u8 = 64;

/// Safety did not hold, or the world did not recover.
const FAILED: u8 = 1;

/// Ended by a signal.
const INTERRUPTED: u8 = 130;

/// Connections of a datanode to three replicas, on both sides of this process, and room.
const FILES_PER_NODE: u64 = 8;

#[derive(Parser)]
#[command(about = "Real faults, and what they cost")]
struct Options {
    /// A fault, or how several begin, such as `leader-`, `etcd-`, `region-`, `keyspace-`, `fleet-` or `follower-`; or `mixed`. All where nothing is named
    #[arg(long, default_value = "")]
    fault: String,
    /// Rounds of each fault
    #[arg(long)]
    rounds: Option<usize>,
    /// A small world and one round of each: whether it works, not how well
    #[arg(long)]
    quick: bool,
    /// Write the reports in target/figures even after a partial run
    #[arg(long)]
    write: bool,
    /// For `mixed`: the seed of the first round's schedule [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// For `mixed`: directory (the default) or s3. For `fleet-`: s3 or postgres, instead of both. For `follower-`: directory or postgres
    #[arg(long)]
    storage: Option<String>,
    /// For `mixed`, `fleet-` and `follower-`: keep the histories and logs of passing rounds too
    #[arg(long)]
    keep: bool,
    /// For `mixed`: run without followers and follower reads
    #[arg(long)]
    no_followers: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    // As the programs do: a writer that waits for a huge page to be cleared would count that as a gap.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let options = Options::parse();
    let asked = options.asked().and_then(|asked| {
        if asked.needs_namespaces() {
            network::check_tools()?;
        }
        asked.servers.as_ref().map_or(Ok(()), |order| check_limits(order.scale()))?;
        Ok(asked)
    });
    let asked = match asked {
        Ok(asked) => asked,
        Err(why) => {
            eprintln!("error: {why}");
            return ExitCode::from(USAGE);
        }
    };
    if asked.needs_namespaces() {
        network::remove_leftovers();
    }
    let _awake = machine::stay_awake();
    // Whatever ends this first, what was started ends with it: the world is dropped here.
    tokio::select! {
        biased;
        () = interrupted() => {
            eprintln!("interrupted: everything that was started ends");
            ExitCode::from(INTERRUPTED)
        }
        code = run_asked(&asked) => code,
    }
}

/// What is to be done: one world, or one after another.
struct Asked {
    servers: Option<Order<Fault>>,
    regions: Option<Order<RegionFault>>,
    keyspaces: Option<Order<KeyspaceFault>>,
    mixed: Option<mixed::run::Options>,
    fleet: Option<fleet::run::Options>,
    follower: Option<follower::run::Options>,
}

impl Asked {
    /// Returns whether a selected fault uses network namespaces, which need root.
    fn needs_namespaces(&self) -> bool {
        self.servers.is_some() || self.regions.is_some() || self.keyspaces.is_some() || self.mixed.is_some()
    }
}

impl Options {
    fn asked(&self) -> Result<Asked, String> {
        let Options { rounds, quick, write, seed, ref storage, keep, no_followers, ref fault } = *self;
        let of_regions = fault.is_empty() || fault.starts_with(region::fault::PREFIX);
        let of_keyspaces = fault.is_empty() || fault.starts_with(keyspace::fault::PREFIX);
        let of_mixed = fault.is_empty() || fault == mixed::run::NAME;
        let of_fleet = fault.is_empty() || fault.starts_with(fleet::fault::PREFIX);
        let of_followers = fault.is_empty() || fault.starts_with(follower::fault::PREFIX);
        let has_storages = of_mixed || of_fleet || of_followers;
        let of_servers = fault.is_empty() || !(of_regions || of_keyspaces || has_storages);
        if !of_mixed && seed.is_some() {
            return Err("--seed applies only to --fault mixed".to_owned());
        }
        if !of_mixed && no_followers {
            return Err("--no-followers applies only to --fault mixed".to_owned());
        }
        if !has_storages && (storage.is_some() || keep) {
            return Err("--storage and --keep apply only to --fault mixed, fleet- and follower-".to_owned());
        }
        // In a run of all faults, --storage is that of `mixed`.
        let storage_if = |applies: bool| storage.as_deref().filter(|_| applies);
        let mixed_storage =
            select_storages(storage_if(of_mixed), mixed::storage::StorageKind::value_variants())?[0];
        let fleet_storages = select_storages(storage_if(of_fleet && !of_mixed), &fleet::run::STORAGES)?;
        let follower_storages =
            select_storages(storage_if(of_followers && !of_mixed), &follower::run::STORAGES)?;
        if has_storages && rounds == Some(0) {
            return Err("--rounds must be at least 1".to_owned());
        }
        let servers = of_servers.then(|| Fault::select(fault)).transpose()?;
        let regions = of_regions.then(|| RegionFault::select(fault)).transpose()?;
        let keyspaces = of_keyspaces.then(|| KeyspaceFault::select(fault)).transpose()?;
        let fleet = of_fleet.then(|| FleetFault::select(fault)).transpose()?;
        let follower = of_followers.then(|| FollowerFault::select(fault)).transpose()?;
        Ok(Asked {
            follower: follower.map(|faults| follower::run::Options {
                order: Order { faults, rounds, quick, write },
                storages: follower_storages,
                keep,
            }),
            fleet: fleet.map(|faults| fleet::run::Options {
                order: Order { faults, rounds, quick, write },
                storages: fleet_storages,
                keep,
            }),
            mixed: of_mixed.then(|| mixed::run::Options {
                rounds: rounds.unwrap_or(if quick { 1 } else { mixed::run::ROUNDS }),
                seed: seed.unwrap_or_else(|| rand::random::<u32>().into()),
                storage: mixed_storage,
                followers: !no_followers,
                quick,
                keep,
            }),
            keyspaces: keyspaces.map(|faults| Order { faults, rounds, quick, write }),
            servers: servers.map(|faults| Order { faults, rounds, quick, write }),
            regions: regions.map(|faults| Order { faults, rounds, quick, write }),
        })
    }
}

/// Returns the storage that `--storage` names, or else all that the fault supports.
fn select_storages<T: Copy + ToString>(name: Option<&str>, supported: &[T]) -> Result<Vec<T>, String> {
    let Some(name) = name else { return Ok(supported.to_vec()) };
    supported.iter().find(|storage| storage.to_string() == name).map(|storage| vec![*storage]).ok_or_else(
        || {
            let names: Vec<String> = supported.iter().map(T::to_string).collect();
            format!("this fault has no storage {name:?}; use --storage {}", names.join(" or "))
        },
    )
}

async fn run_asked(asked: &Asked) -> ExitCode {
    let (mut figures, mut held) = (Figures::default(), true);
    if let Some(order) = &asked.servers {
        let (measured, well) = run::run(order).await;
        figures.extend(measured);
        held &= well;
    }
    if let Some(order) = &asked.regions {
        let (measured, well) = region::run::run(order).await;
        figures.extend(measured);
        held &= well;
    }
    if let Some(order) = &asked.keyspaces {
        let (measured, well) = keyspace::run::run(order).await;
        figures.extend(measured);
        held &= well;
    }
    if let Some(options) = &asked.mixed {
        let (measured, passed) = mixed::run::run(options).await;
        figures.extend(measured);
        held &= passed;
    }
    if let Some(options) = &asked.fleet {
        let (measured, passed) = fleet::run::run(options).await;
        figures.extend(measured);
        held &= passed;
    }
    if let Some(options) = &asked.follower {
        let (measured, passed) = follower::run::run(options).await;
        figures.extend(measured);
        held &= passed;
    }
    match figures.write("chaos") {
        Ok(path) => eprintln!("written to {}", path.display()),
        Err(error) => eprintln!("error: the figures cannot be written: {error}"),
    }
    if held { ExitCode::SUCCESS } else { ExitCode::from(FAILED) }
}

async fn interrupted() {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let signals = kinds.into_iter().filter_map(|kind| signal(kind).ok());
    let waits = signals.map(|mut signal| Box::pin(async move { signal.recv().await }));
    futures_util::future::select_all(waits).await;
}

/// Each datanode has connections of its own.
fn check_limits(scale: Scale) -> Result<(), String> {
    let needed = scale.nodes * FILES_PER_NODE + 1_000;
    match rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        Some(allowed) if allowed < needed => Err(format!(
            "{needed} open files are needed, {allowed} are allowed: ulimit -n {needed}, then again"
        )),
        _ => Ok(()),
    }
}
