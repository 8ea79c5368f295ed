//! `make scale`: so many regions that what each of them costs shows, on as many datanodes as fit into one process.
//!
//! Prints `figure <name> <value> <unit>` lines and writes all figures to `figures/scale.json` in the target directory.
//! Fails if something does not work, or if a growth bound is missed. A quick run is too small for the bounds, and does not check them.

use std::process::ExitCode;

use clap::Parser;
use metasrv_bench::scale::{FULL, QUICK, measure_growth, run};
use metasrv_tests::figures::Figures;

#[derive(Parser)]
#[command(
    about = "Creates, lists, drains and takes over 100,000 regions on 100 datanodes, and measures what that costs"
)]
struct Options {
    /// A twentieth of it: whether it works, not how well.
    #[arg(long)]
    quick: bool,
    /// Measure only the figures that have a growth bound.
    #[arg(long)]
    growth_only: bool,
    /// The regions of the dead datanode in the smaller failover. The larger one has four times as many.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    failover_regions: Option<u64>,
}

#[tokio::main]
async fn main() -> std::io::Result<ExitCode> {
    let Options { quick, growth_only, failover_regions } = Options::parse();
    let mut size = if quick { QUICK } else { FULL };
    if let Some(regions) = failover_regions {
        size.growth.regions = [regions, 4 * regions];
    }
    let mut figures = Figures::default();
    if !growth_only {
        run(size, &mut figures).await;
    }
    let growth = measure_growth(size.growth, &mut figures).await;
    let path = figures.write("scale")?;
    eprintln!("written to {}", path.display());
    let missed = if quick { Vec::new() } else { growth.missed_bounds() };
    for bound in &missed {
        eprintln!("missed: {bound}");
    }
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
