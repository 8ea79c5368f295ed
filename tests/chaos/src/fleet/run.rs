//! Runs the selected fleet faults, each on new fleets. The storages, and a fault's control, run side by side.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::figures::Figures;
use metasrv_tests::wait::now;

use super::FleetFault;
use super::balancing::{self, BALANCE_DELAY, ROUND};
use super::impairment::{self, Lengths, WATCHED_PUT_INTERVAL};
use super::trial::Fleet;
use crate::check::Findings;
use crate::order::{Kind as _, Options, Order};
use crate::report::{Figure, Summary, count};
use crate::storage::StorageKind;
use crate::world::Setup;

/// Interval between the puts to a region that is not watched. At one put a second for all, four fleets of debug builds saturate
/// two cores.
const PUT_INTERVAL: Duration = Duration::from_secs(4);

/// Runs all rounds and prints their figures. Returns the figures, and whether each round recovered and kept its limits.
pub async fn run(order: &Order<FleetFault>) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    let mut totals: BTreeMap<StorageKind, Findings> = BTreeMap::new();
    for &fault in &order.faults {
        let rounds = order.rounds_of(fault);
        for number in 1..=rounds {
            let began = now();
            // Starting a fleet takes much processor time, so no fault begins before all fleets run.
            let fleets = join_all(order.storages.iter().map(|storage| start(fault, *storage, order))).await;
            let outcomes =
                fleets.into_iter().map(async |fleets| run_round(fault, fleets?, &order.options).await);
            for (&storage, outcome) in order.storages.iter().zip(join_all(outcomes).await) {
                let round = format!("{} {number}/{rounds} on {storage}", fault.name());
                let Ok((figures, findings)) = outcome.inspect_err(|why| eprintln!("error: {round}: {why}"))
                else {
                    has_passed = false;
                    continue;
                };
                let misses: String =
                    figures.iter().filter_map(Figure::miss).map(|miss| format!("; {miss}")).collect();
                let (lost, puts) = (findings.not_linearizable.len(), findings.counts.puts);
                println!("{round}: {:.0?}, {lost} of {puts} puts lost{misses}", now().since(began));
                has_passed &= findings.violations().next().is_none() && !figures.iter().any(Figure::fails);
                figures.into_iter().for_each(|figure| summary.add(storage, figure));
                totals.entry(storage).or_default().add(findings, "");
            }
        }
    }
    for (storage, Findings { counts, not_linearizable, .. }) in totals {
        summary.add(storage, Figure::new("fleet_acknowledged_puts", count(counts.puts), "puts"));
        summary
            .add(storage, Figure::new("fleet_lost_puts", count(not_linearizable.len()), "puts").at_most(0.0));
    }
    let figures = summary.print();
    println!("fleet {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// Starts the fleet, and its control if the fault has one. A quick run has no controls.
async fn start(
    fault: FleetFault,
    storage: StorageKind,
    order: &Order<FleetFault>,
) -> Result<(Fleet, Option<Fleet>), String> {
    let (scale, flags) = (order.scale(), [("sharding-round", ROUND), ("balance-delay", BALANCE_DELAY)]);
    let replica_arguments = flags.map(|(flag, value)| format!("--{flag}={value:?}")).into();
    let setup = Setup {
        storage,
        datanodes: scale.nodes,
        has_storage_proxies: true,
        replica_arguments,
        ..Setup::default()
    };
    let start = async || Fleet::start(setup.clone(), scale.regions, WATCHED_PUT_INTERVAL, PUT_INTERVAL).await;
    Ok((
        start().await?,
        if order.options.quick || fault == FleetFault::Join { None } else { Some(start().await?) },
    ))
}

/// Injects the fault. Returns its figures, and the checks of the fleet and of its control together.
async fn run_round(
    fault: FleetFault,
    (mut fleet, mut control): (Fleet, Option<Fleet>),
    options: &Options,
) -> Result<(Vec<Figure>, Findings), String> {
    let lengths = if options.quick { Lengths::QUICK } else { Lengths::FULL };
    let mut measured = match fault {
        FleetFault::Join => balancing::join(&mut fleet).await,
        FleetFault::RollingRestart => balancing::rolling_restart(&mut fleet, control.as_mut()).await,
        FleetFault::StorageCut => impairment::cut(&mut fleet, control.as_mut(), lengths).await,
        FleetFault::StorageOutage => impairment::outage(&mut fleet, control.as_mut(), lengths).await,
    };
    for fleet in [&mut fleet].into_iter().chain(&mut control) {
        measured = fleet.explain(measured).await;
    }
    let (figures, mut findings) = (measured?, Findings::default());
    for fleet in [fleet].into_iter().chain(control) {
        findings.add(fleet.finish(options, figures.iter().any(|figure| figure.miss().is_some())).await?, "");
    }
    Ok((figures, findings))
}
