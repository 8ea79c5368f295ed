//! Runs all rounds in one world, and prints the figures.

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::workload::intervals::Intervals;

use super::KeyspaceFault;
use super::round::{self, INTERVAL, REGIONS};
use crate::check::verify;
use crate::order::{Kind as _, Order};
use crate::report::{as_figure, count, format_ms, percentile};
use crate::workload::client::Client;
use crate::workload::create_keyspace;
use crate::workload::writers::Writers;
use crate::world::{Setup, World};

/// Number of keys that each writer cycles through.
const KEYS: usize = 8;

/// Returns the figures, and whether safety held and every round recovered.
pub async fn run(order: &Order<KeyspaceFault>) -> (Figures, bool) {
    let mut figures = Figures::default();
    let checked = async {
        let (storage, datanodes) = (order.storages[0], order.scale().nodes);
        let setup =
            Setup { storage, datanodes, is_isolated: true, records_intervals: true, ..Setup::default() };
        let mut world = World::start(setup).await?;
        let measured = measure(&mut world, order, &mut figures).await;
        let (client, double_writers) = world.explain(measured).await?;
        double_writers.iter().for_each(|line| println!("{line}"));
        let findings = verify(world, &client, &order.options, !double_writers.is_empty()).await;
        figures.add("keyspace_lost_puts", count(findings.not_linearizable.len()), "puts");
        figures.add("keyspace_double_writers", count(double_writers.len()), "changes");
        figures.add("keyspace_findings", count(findings.in_metadata.len()), "findings");
        Ok::<_, String>(double_writers.is_empty() && findings.violations().next().is_none())
    };
    let has_passed = checked.await.inspect_err(|why| eprintln!("error: {why}")).unwrap_or(false);
    (figures, has_passed)
}

/// Runs the rounds. Returns the writers' client, and one line for each time that a key had two writers.
async fn measure(
    world: &mut World,
    order: &Order<KeyspaceFault>,
    figures: &mut Figures,
) -> Result<(Client, Vec<String>), String> {
    world.command("balance off --reason chaos").await?;
    create_keyspace(world, 0, (1..REGIONS).map(|region| format!("r{region}").into_bytes()).collect(), 0)
        .await?;
    let client = Client::connect(world, 1).await?;
    let halves =
        (0..REGIONS).flat_map(|region| ['a', 'z'].map(|half| (format!("r{region}{half}"), INTERVAL)));
    let mut writers = Writers::start(&client, halves.collect(), KEYS);
    writers.progress().await?;
    let mut changes = Vec::new();
    for &fault in &order.faults {
        let (mut gaps, mut longest, rounds) = (Vec::new(), Duration::ZERO, order.rounds_of(fault));
        for number in 1..=rounds {
            let measured = round::run(world, &writers, fault, number).await;
            let measured = measured.map_err(|why| format!("{}, round {number}: {why}", fault.name()))?;
            gaps.push(measured.gap);
            longest = longest.max(measured.took);
            changes.extend(measured.change);
        }
        let ([p50, p99, most], longest) =
            ([50, 99, 100].map(|percent| as_figure(percentile(&gaps, percent))), format_ms(longest));
        println!(
            "{}: {rounds} rounds, gap {p50} / {p99} / {most} ms (p50 / p99 / longest), over after {longest} at most",
            fault.name()
        );
        match fault {
            KeyspaceFault::Split => figures.add("split_gap_p99_ms", p99, "ms"),
            KeyspaceFault::Merge => figures.add("merge_gap_p99_ms", p99, "ms"),
            KeyspaceFault::LeaderKill => figures.add("split_with_leader_gap_max_ms", most, "ms"),
            KeyspaceFault::NodeKill => figures.add("split_with_node_gap_max_ms", most, "ms"),
        }
    }
    writers.stop().await?;

    let mut intervals = Intervals::default();
    intervals.read(&world.interval_files())?;
    let mut double_writers = [intervals.overlapping(), intervals.accepted_late().1].concat();
    for [before, after] in changes {
        let pairs =
            before.iter().flat_map(|old| after.map(|new| ((old.region, old.epoch), (new.region, new.epoch))));
        if let late @ 1.. = pairs.map(|(old, new)| intervals.accepted_after(old, new)).sum::<usize>() {
            double_writers.push(format!("{late} writes of {before:?} were accepted after {after:?}"));
        }
    }
    Ok((client, double_writers))
}
