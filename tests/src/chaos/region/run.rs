//! `make chaos FAULT=region-…`: all rounds of these faults, each in a world of its own, and what came out.

use super::fault::RegionFault;
use super::intervals::Intervals;
use super::page;
use super::round::{self, Measured};
use super::summary::{self, Safety};
use super::world::{RegionWorld, Setup, Verdict};
use crate::chaos::frame::{Report, Round, RoundOutcome, format_ms, run_rounds};
use crate::chaos::order::Kind;
use crate::figures::Figures;
use crate::machine::Processors;

type Order = crate::chaos::order::Order<RegionFault>;
type Results = crate::chaos::frame::Results<RegionFault, Measured, Safety>;

const REPORT: Report<RegionFault, Measured, Safety> = Report {
    columns: &summary::COLUMNS,
    rows: summary::rows,
    figures: summary::figures,
    is_safe: Safety::holds,
    page_path: page::path,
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

/// All rounds of one fault. Its regions begin empty: a reference datanode reads all puts of a region that it opens, so those of other faults would
/// be part of this one's gaps.
async fn in_its_own_world(order: &Order, fault: RegionFault, results: &mut Results) {
    let scale = order.scale();
    println!(
        "3 etcd, 3 metasrv, {} {}datanodes with {} regions each",
        scale.nodes,
        if fault.is_supervised() { "supervised " } else { "" },
        scale.regions
    );
    let setup = Setup { supervised: fault.is_supervised(), busy: fault.empties_a_node(), quick: order.quick };
    let mut world = match RegionWorld::start(scale, setup).await {
        Ok(world) => world,
        Err(why) => return results.fail(format!("the world of {} does not begin: {why}", fault.name())),
    };
    let rounds =
        run_rounds(order, fault, &mut world, async |world, round| run_round(world, round, results).await);
    if let Err(why) = rounds.await {
        results.fail(why);
    }
    judge(world, results).await;
}

/// Runs one round, prints its measurements and adds them to the results.
async fn run_round(
    world: &mut RegionWorld,
    round: Round<RegionFault>,
    results: &mut Results,
) -> Result<RoundOutcome, String> {
    let before = Processors::now();
    let measured = round::run(world, round.fault, round.number).await?;
    println!("{round}: {}, {} % stolen", describe(&measured), Processors::now().stolen_since(before));
    for wrong in measured.lost.iter().chain(&measured.findings).chain(&measured.reads.stale) {
        println!("{round}: {wrong}");
    }
    let wrong = [&measured.lost, &measured.findings, &measured.reads.stale];
    if measured.moved > 0 || wrong.iter().any(|wrong| !wrong.is_empty()) {
        println!("logs are kept in {}", world.servers.keep_logs());
    }
    results.safety.lost_puts += measured.lost.len();
    results.safety.procedures_unfinished += measured.unfinished;
    results.safety.findings += measured.findings.len();
    results.safety.reads += measured.reads.succeeded;
    results.safety.stale_reads += measured.reads.stale.len();
    results.rounds.entry(round.fault).or_default().push(measured);
    Ok(RoundOutcome::Counted)
}

/// What must be true at the end of a world.
async fn judge(mut world: RegionWorld, results: &mut Results) {
    match world.findings().await {
        Ok(findings) => {
            findings.iter().for_each(|finding| println!("found in the store: {finding}"));
            results.safety.findings += findings.len();
        }
        Err(why) => results.fail(format!("whether the store is sound is not known: {why}")),
    }
    let seen = world.routes.figures();
    println!(
        "{} changes of routes, seen within {:.1?} (p99), {:.1?} (longest); {} snapshots",
        seen.commits, seen.p99, seen.longest, seen.snapshots
    );
    for (frontend, (region, epoch)) in &seen.unseen {
        println!("frontend {frontend} never saw epoch {epoch} of region {region}");
    }
    results.safety.add_routes(&seen);
    let noted = world.read_intervals().map(|()| world.intervals.writes());
    let is_sound = |noted: &Intervals| noted.overlapping().is_empty() && noted.accepted_late().0 == 0;
    let kept = match noted.as_ref().map(|_| is_sound(&world.intervals)) {
        Ok(true) => None,
        _ => Some(world.servers.keep_logs()),
    };
    match world.judge().await {
        Ok(Verdict { overlapping, accepted_late: (late, which), lost }) => {
            for wrong in overlapping.iter().chain(&which).chain(&lost) {
                println!("{wrong}");
            }
            results.safety.overlapping_writers += overlapping.len();
            results.safety.older_epoch_accepted += late;
            results.safety.lost_puts += lost.len();
            results.safety.writes += noted.unwrap_or(0);
        }
        Err(why) => results.fail(format!("whether puts were lost is not known: {why}")),
    }
    if let Some(kept) = kept {
        println!("logs are kept in {kept}");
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
