//! `metactl rebalance`: runs the balancing planner once.

use metasrv_proto::admin::RebalanceRequest;
use metasrv_report::procedure::move_rows;
use metasrv_report::text::cell;

use crate::cli::RebalanceArgs;
use crate::exit::Failure;
use crate::output::{print_list, print_stderr};
use crate::session::Session;

/// Starts a batch of rebalancing moves, or only lists them with `--dry-run`.
pub async fn rebalance(session: &Session, rebalance: RebalanceArgs) -> Result<(), Failure> {
    let RebalanceArgs { cluster, dry_run, why } = rebalance;
    let request = RebalanceRequest { cluster_id: cluster, dry_run, reason: why.reason };
    let operations = session.operations();
    let advice = "`metactl procedure list` tells what began; look before you repeat it.";
    let answer = session.run_change(operations.rebalance(request), advice).await?;
    let moves = move_rows(answer.moves);
    print_list(&moves, session.format)?;
    if moves.is_empty() && !answer.left_out.is_empty() {
        print_stderr("nothing moves, although the datanodes have different numbers of regions");
    } else {
        print_stderr(&describe_moves(moves.len(), dry_run));
    }
    for why in &answer.left_out {
        print_stderr(&format!("left out: {}", cell(why)));
    }
    Ok(())
}

fn describe_moves(moves: usize, dry_run: bool) -> String {
    match (moves, dry_run) {
        (0, _) => "loads are even: nothing moves".to_owned(),
        (_, true) => format!("{moves} regions would move; nothing was begun"),
        (_, false) => format!("{moves} regions move: `metactl procedure list` shows how far they are"),
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{PlannedMove, StuckRegion};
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
        assert!(describe_moves(2, true).contains("would move; nothing was begun"));
        assert!(describe_moves(2, false).contains("metactl procedure list"));
        assert!(describe_moves(0, false).contains("even") && describe_moves(0, true).contains("even"));
    }
}
