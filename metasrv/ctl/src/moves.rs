//! `metactl rebalance`: runs the balancing planner once.

use metasrv_base::format::{format_count, format_list};
use metasrv_client::ClientError;
use metasrv_proto::admin::{PlannedMove, RebalanceRequest};
use metasrv_report::procedure::move_rows;
use metasrv_report::text::cell;

use crate::cli::RebalanceArgs;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::output::{print_list, print_stderr, print_warnings};
use crate::region::change::poll_writer;
use crate::session::{PollResult, Session, WaitOutcome};

/// Starts a batch of rebalancing moves, or only lists them with `--dry-run`. With `--wait`, waits until the
/// moved regions are writable.
pub async fn rebalance(session: Session, rebalance: RebalanceArgs) -> Result<(), Failure> {
    let RebalanceArgs { cluster, dry_run, wait, why } = rebalance;
    let session = &if wait { session.with_long_timeout() } else { session };
    let request = RebalanceRequest { cluster_id: cluster, dry_run, reason: why.reason };
    let operations = session.operations();
    let advice = "Before you retry, run `metactl procedure list` to check which moves started.";
    let answer = session.run_change(operations.rebalance(request), advice).await?;
    print_warnings(names::unknown_cluster(session, cluster).await.as_slice());
    print_list(&move_rows(answer.moves.clone()), session.format)?;
    for why in &answer.left_out {
        print_stderr(&format!("left out: {}", cell(why)));
    }
    match answer.moves.len() {
        0 if !answer.left_out.is_empty() => {
            print_stderr("no region can move, although the datanodes have different numbers of regions");
        }
        1.. if wait && !dry_run => return wait_for_moves(session, &answer.moves).await,
        moves => print_stderr(&describe_moves(moves, dry_run)),
    }
    Ok(())
}

fn describe_moves(moves: usize, dry_run: bool) -> String {
    let regions = format_count(moves, "region");
    match (moves, dry_run) {
        (0, _) => "the datanodes are even, so no region moves".to_owned(),
        (_, true) => format!("{regions} would move. Nothing was changed"),
        (_, false) => format!("started to move {regions}. `metactl procedure list` shows the progress"),
    }
}

/// Waits until every move has ended and its region is writable. Fails if a region is not on its target then.
async fn wait_for_moves(session: &Session, moves: &[PlannedMove]) -> Result<(), Failure> {
    let (exit, what) = match session.wait(async || poll_moves(session, moves).await).await? {
        WaitOutcome::Done(missed) if missed.is_empty() => {
            print_stderr(&format!("moved {}", format_count(moves.len(), "region")));
            return Ok(());
        }
        WaitOutcome::Done(missed) => {
            let what = format!(
                "{} of {} did not reach the target",
                missed.len(),
                format_count(moves.len(), "region")
            );
            return Err(Failure::new(Exit::Failed, format!("{what}: {}", format_list(missed)))
                .with_advice("`metactl events --kind migration_undone` shows why."));
        }
        WaitOutcome::TimedOut(so_far) => {
            (Exit::TimedOut, format!("timed out after {}: {so_far}", session.limit()))
        }
        WaitOutcome::Interrupted(so_far) => (Exit::Failed, format!("interrupted: {so_far}")),
    };
    Err(Failure::new(exit, what)
        .with_advice("The moves continue. `metactl procedure list` shows the progress."))
}

/// Once all moves have ended, returns the regions that are writable on a datanode other than their target.
async fn poll_moves(session: &Session, moves: &[PlannedMove]) -> Result<PollResult<Vec<u64>>, ClientError> {
    let running = session.operations_for_poll().procedures().await?.procedures;
    let is_running = |planned: &&PlannedMove| running.iter().any(|view| view.region_id == planned.region_id);
    if let left @ 1.. = moves.iter().filter(is_running).count() {
        return Ok(PollResult::Pending(format!(
            "{left} of {} still moving",
            format_count(moves.len(), "region")
        )));
    }
    let mut missed = Vec::new();
    for planned in moves {
        match poll_writer(session, planned.region_id).await? {
            PollResult::Pending(so_far) => return Ok(PollResult::Pending(so_far)),
            PollResult::Ready(Some(node)) if node != planned.to_node => missed.push(planned.region_id),
            PollResult::Ready(_) => {}
        }
    }
    Ok(PollResult::Ready(missed))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::StuckRegion;
    use metasrv_report::procedure::stuck_rows;

    use super::*;
    use crate::cli::Format;
    use crate::output::{render_list, render_table};

    #[test]
    fn the_names_of_their_fields_stay() {
        let moves = move_rows(vec![PlannedMove { region_id: 7, from_node: 3, to_node: 1 }]);
        let json = render_list(&moves, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"region_id\":7,\"from_node_id\":3,\"to_node_id\":1}\n"));
        assert_eq!(render_table(&moves, Format::Table, 0), "REGION  FROM  TO\n7       3     1\n");
        let stuck = stuck_rows(vec![StuckRegion { region_id: 8, why: "no node\nmay".to_owned() }]);
        let json = render_list(&stuck, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"region_id\":8,\"why\":\"no node\\nmay\"}\n"));
        assert_eq!(render_table(&stuck, Format::Table, 0), "REGION  WHY IT STAYS\n8       no node\\nmay\n");
    }

    #[test]
    fn a_dry_run_says_that_nothing_was_begun() {
        assert!(describe_moves(2, true).contains("would move. Nothing was changed"));
        assert!(describe_moves(2, false).contains("metactl procedure list"));
        assert!(describe_moves(0, false).contains("even") && describe_moves(0, true).contains("even"));
    }
}
