//! `make chaos FAULT=leader-…` and `FAULT=etcd-…`: all rounds of these faults, in a world for those that share one, and what
//! came out.

use std::time::Duration;

use super::fault::Fault;
use super::frame::{Report, Round, RoundOutcome, format_ms, run_rounds};
use super::nodes::look;
use super::page;
use super::round::{self, Measured};
use super::servers::Quota;
use super::summary::{self, Safety};
use super::world::World;
use super::writer::{Outcome, lost_writes};
use crate::figures::Figures;

type Order = super::order::Order<Fault>;
type Results = super::frame::Results<Fault, Measured, Safety>;

const REPORT: Report<Fault, Measured, Safety> = Report {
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
    for (quota, small) in [(Quota::Usual, false), (Quota::Small, true)] {
        let here: Vec<Fault> =
            order.faults.iter().copied().filter(|fault| fault.needs_a_small_etcd() == small).collect();
        let mut left = here.as_slice();
        while !left.is_empty() {
            let done = in_one_world(order, left, quota, &mut results).await;
            left = left.get(done..).unwrap_or_default();
        }
    }
    results.publish(order, &REPORT)
}

/// All rounds of these faults, one after another, in one world; then what must be true of all of them. Returns for how
/// many faults it lasted: a world that did not recover is given up with the fault that it suffered last.
async fn in_one_world(order: &Order, faults: &[Fault], quota: Quota, results: &mut Results) -> usize {
    let scale = order.scale();
    println!(
        "3 etcd, 3 metasrv, {} datanodes with {} regions each; {} faults",
        scale.nodes,
        scale.regions,
        faults.len()
    );
    let mut world = match World::start(scale, quota).await {
        Ok(world) => world,
        Err(why) => {
            results.fail(format!("the world does not begin: {why}"));
            return faults.len();
        }
    };
    let mut done = 0;
    for fault in faults {
        done += 1;
        let rounds = run_rounds(order, *fault, &mut world, async |world, round| {
            run_round(world, round, results).await
        });
        if let Err(why) = rounds.await {
            results.fail(why);
            break;
        }
    }
    judge(&mut world, results).await;
    done
}

/// Runs one round, prints its measurements and adds them to the results.
async fn run_round(
    world: &mut World,
    round: Round<Fault>,
    results: &mut Results,
) -> Result<RoundOutcome, String> {
    let before = look(&world.ledger).double_leader_instants();
    let measured = round::run(world, round.fault, round.number).await?;
    let outcome = if measured.is_calm() { RoundOutcome::Counted } else { RoundOutcome::Disturbed };
    println!("{round}: {}", describe(&measured));
    if measured.leader_changes > usize::from(round.fault.replaces_the_leader()) {
        println!("a leader went that nobody meant; logs are kept in {}", world.servers.keep_logs());
    }
    results.rounds.entry(round.fault).or_default().push(measured);
    match look(&world.ledger).double_leader_instants() - before {
        0 => {}
        instants => println!("{round}: {instants} DOUBLE LEADER INSTANTS"),
    }
    Ok(outcome)
}

/// What must be true at the end of a world.
async fn judge(world: &mut World, results: &mut Results) {
    let (doubled, (overlapping, longest_overlap)) = {
        let ledger = look(&world.ledger);
        (ledger.double_leader_instants(), ledger.overlapping())
    };
    let safety = &mut results.safety;
    safety.double_leader_instants += doubled;
    safety.overlapping += overlapping;
    safety.longest_overlap = safety.longest_overlap.max(longest_overlap);
    safety.moved = results.rounds.values().flatten().map(|round| round.moved).sum();
    let lost = match written(world, safety).await {
        Ok(lost) => lost,
        Err(why) => return results.fail(format!("whether writes were lost is not known: {why}")),
    };
    for one in &lost {
        println!("lost: {one}");
    }
    safety.lost_writes += lost.len();
    if doubled > 0 || !lost.is_empty() {
        println!("safety did not hold; logs are kept in {}", world.servers.keep_logs());
    }
}

/// Ends the client that writes, and compares what it was told with what is there.
async fn written(world: &mut World, safety: &mut Safety) -> Result<Vec<String>, String> {
    world.settle().await?;
    let writer = world.writer.take().ok_or("nobody wrote")?;
    let history = writer.stop().await;
    let acknowledged =
        history.values().filter(|outcome| matches!(outcome, Outcome::Acknowledged { .. })).count();
    safety.acknowledged += acknowledged;
    safety.unknown += history.len() - acknowledged;
    Ok(lost_writes(&history, &world.servers.regions().await?))
}

fn describe(measured: &Measured) -> String {
    let time = |time: Option<Duration>| time.map_or("–".to_owned(), format_ms);
    let mut text = format!(
        "longest gap {}, serving after {}, leaderless {}, {} read-only, {} moved, {} leader changes, {} % stolen",
        format_ms(measured.gap),
        time(measured.serving),
        time(measured.leaderless),
        measured.read_only,
        measured.moved,
        measured.leader_changes,
        measured.stolen
    );
    if measured.returning.is_some() {
        text.push_str(&format!(", longest gap while the replica returns {}", time(measured.returning)));
    }
    if measured.leased_again.is_some() {
        text.push_str(&format!(", leased again after {}", time(measured.leased_again)));
    }
    if measured.refused {
        text.push_str(", a late write was refused by the fence");
    }
    text
}
