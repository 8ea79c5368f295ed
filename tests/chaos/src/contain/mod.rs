//! `make chaos FAULT=contain-…`: one bad region, or one bad setting in a rollout, must not spread.
//!
//! Four datanodes serve 12 regions on a directory. Each region has a writer.
//!
//! - `contain-poison`: one region holds 64 MiB. For two minutes, each datanode that grows by 32 MiB is killed and restarted. At
//!   most four processes may die, and all other regions must be writable afterwards.
//! - `contain-damage`: one region's log is damaged. No other region may move in the minute after its quarantine.
//! - `contain-rollout`: each rollout has a wrong port, metasrv address, directory or certificate, or a read-only mount. A
//!   rollout stops at a datanode that fails the readiness probe for 20 s, and may replace only that one.

mod regions;
mod rollout;

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::wait::now;

use crate::fleet::trial::Fleet;
use crate::order::{Kind as _, Order, Scale, faults};
use crate::report::{Figure, Summary};
use crate::storage::StorageKind;
use crate::world::Setup;

const PUT_INTERVAL: Duration = Duration::from_secs(1);

faults! {
    /// A fault that recovery or a rollout could carry from one datanode to the next.
    Contain {
        /// One region is too large for the memory of any datanode.
        Poison("contain-poison", 1),
        /// One region fails to open on every datanode.
        Damage("contain-damage", 1),
        /// Rollouts that obey the readiness probe, each with one wrong setting.
        Rollout("contain-rollout", 1),
    }
    const FULL: Scale = Scale { nodes: 4, regions: 3 };
    const QUICK: Scale = Self::FULL;

    fn supports(self, storage: StorageKind) -> bool {
        storage == StorageKind::Directory
    }
}

/// Runs all rounds and prints their figures. Returns the figures, and whether each round kept its limits.
pub async fn run(order: &Order<Contain>) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    for &fault in &order.faults {
        for number in 1..=order.rounds_of(fault) {
            let (began, round) = (now(), format!("{} {number}/{}", fault.name(), order.rounds_of(fault)));
            match run_round(fault, order).await {
                Ok(figures) => {
                    println!("{round}: {:.0?}", now().since(began));
                    has_passed &= !figures.iter().any(Figure::fails);
                    figures.into_iter().for_each(|figure| summary.add(StorageKind::Directory, figure));
                }
                Err(why) => {
                    eprintln!("error: {round}: {why}");
                    has_passed = false;
                }
            }
        }
    }
    let figures = summary.print();
    println!("contain {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

async fn run_round(fault: Contain, order: &Order<Contain>) -> Result<Vec<Figure>, String> {
    let (scale, is_quick) = (order.scale(), order.options.quick);
    let replica_arguments = vec!["--sharding-round=1s".to_owned(), "--balance-delay=3s".to_owned()];
    let setup = Setup { datanodes: scale.nodes, replica_arguments, ..Setup::default() };
    let mut fleet = Fleet::start(setup, scale.regions, PUT_INTERVAL, PUT_INTERVAL).await?;
    let length = |quick, full| Duration::from_secs(if is_quick { quick } else { full });
    let figures = match fault {
        Contain::Poison => regions::poison(&mut fleet, length(14, 120)).await,
        Contain::Damage => regions::damage(&mut fleet, length(10, 60)).await,
        Contain::Rollout => rollout::roll_out_mistakes(&mut fleet, length(4, 20)).await,
    };
    let figures = fleet.explain(figures).await?;
    let findings = fleet.finish(&order.options, figures.iter().any(Figure::fails)).await?;
    findings.violations().next().cloned().map_or(Ok(figures), Err)
}
