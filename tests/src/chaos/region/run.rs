//! `make chaos FAULT=region-…`: all rounds of these faults, each in a world of its own, and what came out.

use std::time::Duration;

use super::fault::RegionFault;
use super::intervals::Intervals;
use super::page;
use super::round::{self, Measured};
use super::summary::{self, Safety};
use super::world::{RegionWorld, Setup, Verdict};
use crate::chaos::order::Kind;
use crate::figures::Figures;
use crate::machine::{self, Processors};

type Order = crate::chaos::order::Order<RegionFault>;
type Found = crate::chaos::order::Found<RegionFault, Measured, Safety>;

/// Runs it all, prints and writes what came out; says whether safety held and everything recovered.
pub async fn run(order: &Order) -> (Figures, bool) {
    let mut found = Found::nothing();
    for fault in &order.faults {
        in_its_own_world(order, *fault, &mut found).await;
    }
    let Found { rounds, safety, failures } = found;
    let figures = summary::figures(&rounds, &safety);
    let rows = summary::rows(&rounds);
    order.publish(&summary::COLUMNS, &rows, safety.holds(), failures.len(), || {
        let before = std::fs::read_to_string(page::path()).unwrap_or_default();
        (page::path(), page::page(&rows, &safety, order.scale(), &machine::description(), &before))
    });
    (figures, safety.holds() && failures.is_empty())
}

/// All rounds of one fault. Its regions begin empty: a reference datanode reads all puts of a region that it opens, so those of other faults would
/// be part of this one's gaps.
async fn in_its_own_world(order: &Order, fault: RegionFault, found: &mut Found) {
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
        Err(why) => return found.fail(format!("the world of {} does not begin: {why}", fault.name())),
    };
    if let Err(why) = all_rounds(order, &mut world, fault, found).await {
        let kept = world.servers.keep_logs();
        found.fail(format!("{why}; logs are kept in {kept}"));
    }
    judge(world, found).await;
}

async fn all_rounds(
    order: &Order,
    world: &mut RegionWorld,
    fault: RegionFault,
    found: &mut Found,
) -> Result<(), String> {
    let all = order.rounds_of(fault);
    for number in 1..=all {
        let before = Processors::now();
        let measured = round::run(world, fault, number)
            .await
            .map_err(|why| format!("{}, round {number}: {why}", fault.name()))?;
        println!("{}, {} % stolen", line(&measured, number, all), Processors::now().stolen_since(before));
        for wrong in measured.lost.iter().chain(&measured.findings).chain(&measured.reads.stale) {
            println!("{} {number}/{all}: {wrong}", fault.name());
        }
        let wrong = [&measured.lost, &measured.findings, &measured.reads.stale];
        if measured.moved > 0 || wrong.iter().any(|wrong| !wrong.is_empty()) {
            println!("logs are kept in {}", world.servers.keep_logs());
        }
        found.safety.lost_puts += measured.lost.len();
        found.safety.procedures_unfinished += measured.unfinished;
        found.safety.findings += measured.findings.len();
        found.safety.reads += measured.reads.succeeded;
        found.safety.stale_reads += measured.reads.stale.len();
        found.rounds.entry(fault).or_default().push(measured);
    }
    Ok(())
}

/// What must be true at the end of a world.
async fn judge(mut world: RegionWorld, found: &mut Found) {
    match world.findings().await {
        Ok(findings) => {
            findings.iter().for_each(|finding| println!("found in the store: {finding}"));
            found.safety.findings += findings.len();
        }
        Err(why) => found.fail(format!("whether the store is sound is not known: {why}")),
    }
    let seen = world.routes.figures();
    println!(
        "{} changes of routes, seen within {:.1?} (p99), {:.1?} (longest); {} snapshots",
        seen.commits, seen.p99, seen.longest, seen.snapshots
    );
    for (frontend, (region, epoch)) in &seen.unseen {
        println!("frontend {frontend} never saw epoch {epoch} of region {region}");
    }
    found.safety.add_routes(&seen);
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
            found.safety.overlapping_writers += overlapping.len();
            found.safety.older_epoch_accepted += late;
            found.safety.lost_puts += lost.len();
            found.safety.writes += noted.unwrap_or(0);
        }
        Err(why) => found.fail(format!("whether puts were lost is not known: {why}")),
    }
    if let Some(kept) = kept {
        println!("logs are kept in {kept}");
    }
}

fn line(measured: &Measured, number: usize, all: usize) -> String {
    let time = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
    let mut text = format!(
        "{} {number}/{all}: longest gap {} of {} regions, over after {}, {} moved",
        measured.fault.name(),
        time(measured.worst()),
        measured.gaps.len(),
        time(measured.took),
        measured.moved
    );
    if let Some(said) = &measured.said {
        text.push_str(&format!(", said: {said}"));
    }
    if let Some(control) = measured.control {
        text.push_str(&format!(", {} without a fault", time(control)));
    }
    if let Some(stall) = measured.stall {
        text.push_str(&format!(", a processor stood still for up to {}", time(stall)));
    }
    if measured.reads.succeeded > 0 {
        text.push_str(&format!(", {} strict reads", measured.reads.succeeded));
    }
    text
}
