//! Runs all rounds of the selected faults, each fault in its own world, and publishes the results.

use metasrv_tests::figures::Figures;
use metasrv_tests::machine::Processors;

use super::round::{self, Measured};
use super::summary::{self, Safety};
use super::trial::Trial;
use super::{RegionFault, page};
use crate::order::Kind as _;
use crate::report::format_ms;
use crate::report::matrix::{Report, Round, RoundOutcome, run_rounds};

type Order = crate::order::Order<RegionFault>;
type Results = crate::report::matrix::Results<RegionFault, Measured, Safety>;

const REPORT: Report<RegionFault, Measured, Safety> = Report {
    columns: &summary::COLUMNS,
    rows: summary::rows,
    figures: summary::figures,
    is_safe: Safety::holds,
    file: "region-faults.md",
    page: page::page,
};

/// Runs the selected faults and publishes the results. Returns the figures, and whether safety held and every round recovered.
pub async fn run(order: &Order) -> (Figures, bool) {
    let mut results = Results::default();
    for fault in &order.faults {
        in_its_own_world(order, *fault, &mut results).await;
    }
    results.publish(order, &REPORT)
}

/// Runs all rounds of one fault in a new world. A reference datanode reads all puts of a region that it opens, so the puts of
/// earlier faults would lengthen the gaps.
async fn in_its_own_world(order: &Order, fault: RegionFault, results: &mut Results) {
    let scale = order.scale();
    println!(
        "3 etcd, 3 metasrv, {} {}datanodes with {} regions each",
        scale.nodes,
        if fault.is_supervised() { "supervised " } else { "" },
        scale.regions
    );
    let mut trial = match Trial::start(scale, fault, order.options.quick).await {
        Ok(trial) => trial,
        Err(why) => return results.fail(format!("the world of {} does not begin: {why}", fault.name())),
    };
    let rounds =
        run_rounds(order, fault, &mut trial, async |trial, round| run_round(trial, round, results).await);
    if let Err(why) = rounds.await {
        results.fail(why);
    }
    judge(trial, results).await;
}

/// Runs one round, prints its measurements and adds them to the results.
async fn run_round(
    trial: &mut Trial,
    round: Round<RegionFault>,
    results: &mut Results,
) -> Result<RoundOutcome, String> {
    let before = Processors::now();
    let measured = round::run(trial, round.fault, round.number).await?;
    println!("{round}: {}, {} % stolen", describe(&measured), Processors::now().stolen_since(before));
    for wrong in measured.lost.iter().chain(&measured.findings).chain(&measured.reads.stale) {
        println!("{round}: {wrong}");
    }
    let wrong = [&measured.lost, &measured.findings, &measured.reads.stale];
    if measured.moved > 0 || wrong.iter().any(|wrong| !wrong.is_empty()) {
        println!("logs are kept in {}", trial.keep_logs().await);
    }
    results.safety.lost_puts += measured.lost.len();
    results.safety.procedures_unfinished += measured.unfinished;
    results.safety.findings += measured.findings.len();
    results.safety.reads += measured.reads.succeeded;
    results.safety.stale_reads += measured.reads.stale.len();
    results.rounds.entry(round.fault).or_default().push(measured);
    Ok(RoundOutcome::Counted)
}

/// Checks a world after its last round, and adds the violations to the results.
async fn judge(trial: Trial, results: &mut Results) {
    match trial.findings().await {
        Ok(findings) => {
            findings.iter().for_each(|finding| println!("found in the store: {finding}"));
            results.safety.findings += findings.len();
        }
        Err(why) => results.fail(format!("whether the store is sound is not known: {why}")),
    }
    let seen = trial.watch.figures();
    println!(
        "{} changes of routes, seen within {:.1?} (p99), {:.1?} (longest); {} snapshots",
        seen.commits, seen.p99, seen.longest, seen.snapshots
    );
    for (frontend, (region, epoch)) in &seen.unseen {
        println!("frontend {frontend} never saw epoch {epoch} of region {region}");
    }
    results.safety.add_routes(&seen);
    match trial.finish().await {
        Ok((intervals, lost)) => {
            let (overlapping, (late, which)) = (intervals.overlapping(), intervals.accepted_late());
            overlapping.iter().chain(&which).chain(&lost).for_each(|wrong| println!("{wrong}"));
            results.safety.overlapping_writers += overlapping.len();
            results.safety.older_epoch_accepted += late;
            results.safety.lost_puts += lost.len();
            results.safety.writes += intervals.writes();
        }
        Err(why) => results.fail(format!("whether puts were lost is not known: {why}")),
    }
}

fn describe(measured: &Measured) -> String {
    let mut text = format!(
        "longest gap {} of {} regions, over after {}, {} moved",
        format_ms(measured.worst()),
        measured.gaps.len(),
        format_ms(measured.took),
        measured.moved
    );
    if let Some(said) = &measured.said {
        text.push_str(&format!(", said: {said}"));
    }
    if let Some(control) = measured.control {
        text.push_str(&format!(", {} without a fault", format_ms(control)));
    }
    if let Some(stall) = measured.stall {
        text.push_str(&format!(", a processor stood still for up to {}", format_ms(stall)));
    }
    if measured.reads.succeeded > 0 {
        text.push_str(&format!(", {} strict reads", measured.reads.succeeded));
    }
    text
}
