//! `make chaos`: runs the selected faults, prints their figures, and writes them to `figures/chaos.json` in the target directory.
//!
//! The exit code says whether safety held. A missed time target is only reported.

use std::collections::BTreeSet;
use std::process::ExitCode;

use clap::Parser as _;
use futures_util::future::{LocalBoxFuture, select_all};
use metasrv_chaos::order::{Kind, Options, Order};
use metasrv_chaos::status::long_fault::{self, LongFault};
use metasrv_chaos::storage::StorageKind;
use metasrv_chaos::world::network;
use metasrv_chaos::{
    contain, disaster, fleet, follower, heal, keyspace, leader, mixed, region, rooms, sidecar, status,
};
use metasrv_tests::figures::Figures;
use metasrv_tests::machine;
use rustix::process::{Resource, getrlimit};
use tokio::signal::unix::{SignalKind, signal};

/// The allocator of the programs that embed the SDK.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The command line is wrong, or a tool is missing: EX_USAGE of sysexits.h. Nothing was started.
const USAGE: u8 = 64;

/// Safety did not hold, or a cluster did not recover.
const FAILED: u8 = 1;

/// A signal ended the run.
const INTERRUPTED: u8 = 130;

/// Open files for each datanode: both ends of its connections to three replicas, and a margin.
const FILES_PER_NODE: u64 = 8;

/// Open files for all other uses.
const OTHER_FILES: u64 = 900;

#[tokio::main]
async fn main() -> ExitCode {
    // A writer that waits for a huge page to be cleared would count that as a gap.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let plan = match Plan::new(&Options::parse()) {
        Ok(plan) => plan,
        Err(why) => {
            eprintln!("error: {why}");
            return ExitCode::from(USAGE);
        }
    };
    let _awake = machine::stay_awake();
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let signals = kinds.into_iter().filter_map(|kind| signal(kind).ok());
    // A signal drops the running world, which kills its processes.
    tokio::select! {
        biased;
        _ = select_all(signals.map(|mut signal| Box::pin(async move { signal.recv().await }))) => {
            eprintln!("interrupted: stopping all processes");
            ExitCode::from(INTERRUPTED)
        }
        code = plan.run() => code,
    }
}

/// The selected runs. Each yields its figures, and whether it passed.
#[derive(Default)]
struct Plan {
    runs: Vec<LocalBoxFuture<'static, (Figures, bool)>>,
    /// The names of all faults, selected or not.
    names: Vec<&'static str>,
    /// The storages of the selected runs.
    storages: BTreeSet<StorageKind>,
}

impl Plan {
    fn new(options: &Options) -> Result<Plan, String> {
        if options.rounds == Some(0) {
            return Err("--rounds must be at least 1".to_owned());
        }
        mixed::check_options(options)?;
        let mut plan = Plan::default();
        plan.add(options, leader::run::run)?;
        plan.add(options, region::run::run)?;
        plan.add(options, keyspace::run::run)?;
        plan.add(options, mixed::run::run)?;
        plan.add(options, fleet::run::run)?;
        plan.add(options, follower::run::run)?;
        plan.add(options, disaster::run)?;
        plan.add(options, contain::run)?;
        plan.add(options, sidecar::run)?;
        plan.add(options, rooms::run)?;
        plan.add(options, heal::run)?;
        if options.quick || plan.runs.is_empty() {
            plan.add(options, long_fault::run)?;
        } else {
            let (storages, options) = (plan.storages.iter().copied().collect(), options.clone());
            let order = Order { faults: LongFault::ALL.to_vec(), storages, options };
            plan.runs.push(Box::pin(async move { long_fault::run(&order).await }));
        }
        plan.runs.extend(
            (!plan.runs.is_empty()).then(|| Box::pin(async { status::report() }) as LocalBoxFuture<'_, _>),
        );
        options.plant_status.into_iter().for_each(status::plant);
        if plan.runs.is_empty() {
            return Err(format!(
                "no fault begins with {:?}; there are {}",
                options.fault,
                plan.names.join(", ")
            ));
        }
        Ok(plan)
    }

    /// Adds a run if any of its faults is selected, and checks that the machine has what the run needs.
    fn add<F: Kind>(
        &mut self,
        options: &Options,
        run: impl AsyncFnOnce(&Order<F>) -> (Figures, bool) + 'static,
    ) -> Result<(), String> {
        self.names.extend(F::ALL.iter().map(|fault| fault.name()));
        let order = Order::<F>::new(options)?;
        if order.faults.is_empty() {
            return Ok(());
        }
        order.storages.iter().copied().try_for_each(StorageKind::check_tools)?;
        self.storages.extend(&order.storages);
        if F::IS_ISOLATED {
            network::check_tools()?;
            network::remove_leftovers();
        }
        let needed = order.scale().nodes * FILES_PER_NODE + OTHER_FILES;
        if let Some(allowed) = getrlimit(Resource::Nofile).current.filter(|allowed| *allowed < needed) {
            return Err(format!(
                "{needed} open files are needed, and {allowed} are allowed: ulimit -n {needed}"
            ));
        }
        self.runs.push(Box::pin(async move { run(&order).await }));
        Ok(())
    }

    async fn run(self) -> ExitCode {
        let (mut figures, mut has_passed) = (Figures::default(), true);
        for run in self.runs {
            let (measured, passed) = run.await;
            figures.extend(measured);
            has_passed &= passed;
        }
        match figures.write("chaos") {
            Ok(path) => eprintln!("written to {}", path.display()),
            Err(error) => eprintln!("error: the figures cannot be written: {error}"),
        }
        if has_passed { ExitCode::SUCCESS } else { ExitCode::from(FAILED) }
    }
}
