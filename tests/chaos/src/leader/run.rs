//! Runs all rounds of the selected faults, in as few worlds as possible, and publishes the results.

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::workload::nodes::look;

use super::round::{self, Measured};
use super::summary::{self, Safety};
use super::trial::Trial;
use super::writer::{Outcome, lost_writes};
use super::{Fault, page};
use crate::report::format_ms;
use crate::report::matrix::{Report, Round, RoundOutcome, run_rounds};

type Order = crate::order::Order<Fault>;
type Results = crate::report::matrix::Results<Fault, Measured, Safety>;

const REPORT: Report<Fault, Measured, Safety> = Report {
    columns: &summary::COLUMNS,
    rows: summary::rows,
    figures: summary::figures,
    is_safe: Safety::holds,
    file: "leader-faults.md",
    page: page::page,
};

/// Runs the selected faults and publishes the results. Returns the figures, and whether safety held and every round recovered.
pub async fn run(order: &Order) -> (Figures, bool) {
    let mut results = Results::default();
    for has_small_etcd in [false, true] {
        let here: Vec<Fault> = order
            .faults
            .iter()
            .copied()
            .filter(|fault| (*fault == Fault::EtcdNospace) == has_small_etcd)
            .collect();
        let mut left = here.as_slice();
        while !left.is_empty() {
            let done = in_one_world(order, left, has_small_etcd, &mut results).await;
            left = left.get(done..).unwrap_or_default();
        }
    }
    results.publish(order, &REPORT)
}

/// Runs the faults in one world, and checks it. Returns the number of faults that ran: a world that does not recover is
/// abandoned, and the caller starts another for the remaining faults.
async fn in_one_world(order: &Order, faults: &[Fault], has_small_etcd: bool, results: &mut Results) -> usize {
    let scale = order.scale();
    println!(
        "3 etcd, 3 metasrv, {} datanodes with {} regions each; {} faults",
        scale.nodes,
        scale.regions,
        faults.len()
    );
    let mut trial = match Trial::start(scale, has_small_etcd).await {
        Ok(trial) => trial,
        Err(why) => {
            results.fail(format!("the world does not begin: {why}"));
            return faults.len();
        }
    };
    let mut done = 0;
    for fault in faults {
        done += 1;
        let rounds = run_rounds(order, *fault, &mut trial, async |trial, round| {
            run_round(trial, round, results).await
        });
        if let Err(why) = rounds.await {
            results.fail(why);
            break;
        }
    }
    judge(&mut trial, results).await;
    done
}

/// Runs one round, prints its measurements and adds them to the results.
async fn run_round(
    trial: &mut Trial,
    round: Round<Fault>,
    results: &mut Results,
) -> Result<RoundOutcome, String> {
    let before = look(&trial.ledger).double_leader_instants();
    let measured = round::run(trial, round.fault, round.number).await?;
    let outcome = if measured.is_calm() { RoundOutcome::Counted } else { RoundOutcome::Disturbed };
    println!("{round}: {}", describe(&measured));
    if measured.leader_changes > usize::from(round.fault.replaces_the_leader()) {
        println!("the leader changed unexpectedly; logs are kept in {}", trial.keep_logs().await);
    }
    results.rounds.entry(round.fault).or_default().push(measured);
    match look(&trial.ledger).double_leader_instants() - before {
        0 => {}
        instants => println!("{round}: {instants} DOUBLE LEADER INSTANTS"),
    }
    Ok(outcome)
}

/// Checks a world after its last round, and adds the violations to the results.
async fn judge(trial: &mut Trial, results: &mut Results) {
    let (doubled, (overlapping, longest_overlap)) = {
        let ledger = look(&trial.ledger);
        (ledger.double_leader_instants(), ledger.overlapping())
    };
    let safety = &mut results.safety;
    safety.double_leader_instants += doubled;
    safety.overlapping += overlapping;
    safety.longest_overlap = safety.longest_overlap.max(longest_overlap);
    safety.moved = results.rounds.values().flatten().map(|round| round.moved).sum();
    let lost = match written(trial, safety).await {
        Ok(lost) => lost,
        Err(why) => return results.fail(format!("whether writes were lost is not known: {why}")),
    };
    for one in &lost {
        println!("lost: {one}");
    }
    safety.lost_writes += lost.len();
    if doubled > 0 || !lost.is_empty() {
        println!("safety did not hold; logs are kept in {}", trial.keep_logs().await);
    }
}

/// Stops the client that creates regions, and returns its lost writes.
async fn written(trial: &mut Trial, safety: &mut Safety) -> Result<Vec<String>, String> {
    trial.settle().await?;
    let writer = trial.writer.take().ok_or("nobody wrote")?;
    let history = writer.stop().await;
    let acknowledged =
        history.values().filter(|outcome| matches!(outcome, Outcome::Acknowledged { .. })).count();
    safety.acknowledged += acknowledged;
    safety.unknown += history.len() - acknowledged;
    Ok(lost_writes(&history, &trial.regions().await?))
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
