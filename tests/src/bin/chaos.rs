//! `make chaos [FAULT=…] [ROUNDS=…]`: real faults, and what they cost the whole system, measured from outside.
//!
//! Those of leaders and of etcd have one world, with a thousand datanodes (`tests/src/chaos/`), those whose names begin with
//! `region-` another one, with regions that are written to (`tests/src/chaos/region/`), and `keyspace-` a third one, whose regions are split and merged
//! (`tests/src/chaos/keyspace/`). `mixed` overlaps all kinds of faults, and checks each key for linearizability (`tests/src/chaos/mixed/`).
//!
//! Prints a line for each round, the figures, and a table for each world; writes `figures/chaos.json` in the target directory,
//! and after all faults of a world its page: docs/fault-matrix.md, docs/fault-matrix-regions.md. The exit code says whether
//! safety held; times are met or missed.

use std::process::ExitCode;

use clap::Parser;
use metasrv_tests::chaos::fault::Fault;
use metasrv_tests::chaos::keyspace::fault::KeyspaceFault;
use metasrv_tests::chaos::mixed::storage::StorageKind;
use metasrv_tests::chaos::order::{Kind, Order};
use metasrv_tests::chaos::region::fault::RegionFault;
use metasrv_tests::chaos::world::Scale;
use metasrv_tests::chaos::{keyspace, mixed, network, region, run};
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
    /// A fault, or how several begin, such as `leader-`, `etcd-`, `region-` or `keyspace-`; or `mixed`. All where nothing is named
    #[arg(long, default_value = "")]
    fault: String,
    /// Rounds of each fault
    #[arg(long)]
    rounds: Option<usize>,
    /// A small world and one round of each: whether it works, not how well
    #[arg(long)]
    quick: bool,
    /// Write the pages in docs/ also after a run of less than everything
    #[arg(long)]
    write: bool,
    /// For `mixed`: the seed of the first round's schedule [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// For `mixed`: the storage that the datanodes share [default: directory]
    #[arg(long)]
    storage: Option<StorageKind>,
    /// For `mixed`: keep the histories and logs of passing rounds too
    #[arg(long)]
    keep: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    // As the programs do: a writer that waits for a huge page to be cleared would count that as a gap.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let options = Options::parse();
    let asked = options.asked().and_then(|asked| {
        network::check_tools()?;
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
    network::remove_leftovers();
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
}

impl Options {
    fn asked(&self) -> Result<Asked, String> {
        let Options { rounds, quick, write, seed, storage, keep, ref fault } = *self;
        let of_regions = fault.is_empty() || fault.starts_with(region::fault::PREFIX);
        let of_keyspaces = fault.is_empty() || fault.starts_with(keyspace::fault::PREFIX);
        let of_mixed = fault.is_empty() || fault == mixed::run::NAME;
        let of_servers = fault.is_empty() || !(of_regions || of_keyspaces || of_mixed);
        if !of_mixed && (seed.is_some() || storage.is_some() || keep) {
            return Err("--seed, --storage and --keep apply only to --fault mixed".to_owned());
        }
        if of_mixed && rounds == Some(0) {
            return Err("--rounds must be at least 1".to_owned());
        }
        let servers = of_servers.then(|| Fault::select(fault)).transpose()?;
        let regions = of_regions.then(|| RegionFault::select(fault)).transpose()?;
        let keyspaces = of_keyspaces.then(|| KeyspaceFault::select(fault)).transpose()?;
        Ok(Asked {
            mixed: of_mixed.then(|| mixed::run::Options {
                rounds: rounds.unwrap_or(if quick { 1 } else { mixed::run::ROUNDS }),
                seed: seed.unwrap_or_else(|| rand::random::<u32>().into()),
                storage: storage.unwrap_or_default(),
                quick,
                keep,
            }),
            keyspaces: keyspaces.map(|faults| Order { faults, rounds, quick, write }),
            servers: servers.map(|faults| Order { faults, rounds, quick, write }),
            regions: regions.map(|faults| Order { faults, rounds, quick, write }),
        })
    }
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
