//! Runs the selected fleet faults, each on new fleets. The storages, and a fault's control, run side by side.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use super::fault::FleetFault;
use super::impairment::Lengths;
use super::storage::StorageKind;
use super::summary::{Figure, Summary};
use super::world::{ReadBack, World};
use super::{balancing, impairment};
use crate::chaos::order::{Kind as _, Order};
use crate::chaos::summary::count;
use crate::figures::Figures;
use crate::wait::now;

/// The storages that the faults run on.
pub const STORAGES: [StorageKind; 2] = [StorageKind::S3, StorageKind::Postgres];

/// The faults and storages that the command line selects.
pub struct Options {
    /// The faults and their rounds. A quick run has small fleets, short faults and no controls.
    pub order: Order<FleetFault>,
    /// The storages to run each fault on.
    pub storages: Vec<StorageKind>,
    /// Whether the logs of passing rounds are kept too.
    pub keep: bool,
}

/// Runs all rounds and prints their figures. Returns the figures, and whether each round recovered and kept its limits.
pub async fn run(options: &Options) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    let mut puts: BTreeMap<StorageKind, (usize, usize)> = BTreeMap::new();
    for &fault in &options.order.faults {
        let rounds = options.order.rounds_of(fault);
        for number in 1..=rounds {
            let began = now();
            // Starting a fleet takes much processor time, so no fault begins before all fleets run.
            let trials =
                join_all(options.storages.iter().map(|it| Trial::start(fault, *it, &options.order))).await;
            let outcomes =
                join_all(trials.into_iter().map(async |trial| trial?.run(options.keep).await)).await;
            for (&storage, outcome) in options.storages.iter().zip(outcomes) {
                let round = format!("{} {number}/{rounds} on {storage}", fault.name());
                match outcome {
                    Ok(Outcome { figures, read_back, logs }) => {
                        let misses: String =
                            figures.iter().filter_map(Figure::miss).map(|it| format!("; {it}")).collect();
                        let logs = logs.map(|logs| format!("; logs are kept in {logs}")).unwrap_or_default();
                        let ReadBack { acknowledged, lost } = read_back;
                        println!(
                            "{round}: {:.0?}, {lost} of {acknowledged} puts lost{misses}{logs}",
                            now().since(began)
                        );
                        has_passed &= lost == 0 && !figures.iter().any(Figure::fails);
                        figures.into_iter().for_each(|figure| summary.add(storage, figure));
                        let total = puts.entry(storage).or_default();
                        *total = (total.0 + acknowledged, total.1 + lost);
                    }
                    Err(why) => {
                        eprintln!("error: {round}: {why}");
                        has_passed = false;
                    }
                }
            }
        }
    }
    for (storage, (acknowledged, lost)) in puts {
        summary.add(storage, Figure::new("fleet_acknowledged_puts", count(acknowledged), "puts"));
        summary.add(storage, Figure::new("fleet_lost_puts", count(lost), "puts").at_most(0.0));
    }
    let figures = summary.print();
    println!("fleet {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// The result of a round that recovered.
#[derive(Debug)]
pub struct Outcome {
    /// The fault's figures.
    pub figures: Vec<Figure>,
    /// The puts of the fleet and of its control together.
    pub read_back: ReadBack,
    /// The directories of the logs, if they are kept.
    pub logs: Option<String>,
}

/// One round of one fault on one storage.
pub struct Trial {
    fault: FleetFault,
    lengths: Lengths,
    world: World,
    control: Option<World>,
}

impl Trial {
    /// Starts the fleet, and its control if the fault has one.
    ///
    /// # Errors
    /// A fleet does not start.
    pub async fn start(
        fault: FleetFault,
        storage: StorageKind,
        order: &Order<FleetFault>,
    ) -> Result<Trial, String> {
        let world = World::start(storage, order.scale()).await?;
        let control = match order.quick || fault == FleetFault::Join {
            true => None,
            false => Some(World::start(storage, order.scale()).await?),
        };
        Ok(Trial { fault, lengths: if order.quick { Lengths::QUICK } else { Lengths::FULL }, world, control })
    }

    /// Injects the fault, and reads all puts back. Keeps the logs after a miss or a failure, and if `keep` is set.
    ///
    /// # Errors
    /// A fleet did not recover, or its status was wrong. The message names the directories of the logs.
    pub async fn run(mut self, keep: bool) -> Result<Outcome, String> {
        match self.measure().await {
            Ok((figures, read_back)) => {
                let has_missed = read_back.lost > 0 || figures.iter().any(|figure| figure.miss().is_some());
                let logs = if keep || has_missed { Some(self.keep_logs().await) } else { None };
                Ok(Outcome { figures, read_back, logs })
            }
            Err(why) => Err(format!("{why}; logs are kept in {}", self.keep_logs().await)),
        }
    }

    async fn measure(&mut self) -> Result<(Vec<Figure>, ReadBack), String> {
        let (world, control) = (&mut self.world, self.control.as_mut());
        let figures = match self.fault {
            FleetFault::Join => balancing::join(world).await?,
            FleetFault::RollingRestart => balancing::rolling_restart(world, control).await?,
            FleetFault::StorageCut => impairment::cut(world, control, self.lengths).await?,
            FleetFault::StorageOutage => impairment::outage(world, control, self.lengths).await?,
        };
        let mut read_back = self.world.read_back().await?;
        if let Some(control) = &mut self.control {
            let ReadBack { acknowledged, lost } = control.read_back().await?;
            read_back.acknowledged += acknowledged;
            read_back.lost += lost;
        }
        Ok((figures, read_back))
    }

    async fn keep_logs(&mut self) -> String {
        let logs = self.world.keep_logs().await;
        match &mut self.control {
            Some(control) => format!("{logs}, and the control's in {}", control.keep_logs().await),
            None => logs,
        }
    }
}
