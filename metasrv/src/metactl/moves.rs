//! `metactl rebalance`.

use metasrv::report::procedure::moves;
use metasrv_proto::admin::RebalanceRequest;

use crate::cli::Rebalance;
use crate::exit::Failure;
use crate::output::{print_list, say};
use crate::session::Session;
use crate::text::cell;

/// Evens out loads, or says which regions that would move.
pub async fn rebalance(session: &Session, rebalance: Rebalance) -> Result<(), Failure> {
    let Rebalance { cluster, dry_run, why } = rebalance;
    let request = RebalanceRequest { cluster_id: cluster, dry_run, reason: why.reason };
    let operations = session.operations();
    let look = "`metactl procedure list` tells what began; look before you repeat it.";
    let answer = session.change(operations.rebalance(request), look).await?;
    let moves = moves(answer.moves);
    print_list(&moves, session.format)?;
    if moves.is_empty() && !answer.left_out.is_empty() {
        say("nothing moves, although the datanodes have different numbers of regions");
    } else {
        say(&sentence(moves.len(), dry_run));
    }
    for why in &answer.left_out {
        say(&format!("left out: {}", cell(why)));
    }
    Ok(())
}

fn sentence(moves: usize, dry_run: bool) -> String {
    match (moves, dry_run) {
        (0, _) => "loads are even: nothing moves".to_owned(),
        (_, true) => format!("{moves} regions would move; nothing was begun"),
        (_, false) => format!("{moves} regions move: `metactl procedure list` shows how far they are"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{listed, table};
    use metasrv::report::procedure::stuck;
    use metasrv_proto::admin::{PlannedMove, StuckRegion};

    #[test]
    fn the_names_of_their_fields_stay() {
        let moves = moves(vec![PlannedMove { region_id: 7, from_node: 3, to_node: 1 }]);
        let json = listed(&moves, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"region_id\":7,\"from_node_id\":3,\"to_node_id\":1}\n"));
        assert_eq!(table(&moves, Format::Table, 0), "REGION  FROM  TO\n7       3     1\n");
        let stuck = stuck(vec![StuckRegion { region_id: 8, why: "no node\nmay".to_owned() }]);
        let json = listed(&stuck, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"region_id\":8,\"why\":\"no node\\nmay\"}\n"));
        assert_eq!(table(&stuck, Format::Table, 0), "REGION  WHY IT STAYS\n8       no node\\nmay\n");
    }

    #[test]
    fn a_dry_run_says_that_nothing_was_begun() {
        assert!(sentence(2, true).contains("would move; nothing was begun"));
        assert!(sentence(2, false).contains("metactl procedure list"));
        assert!(sentence(0, false).contains("even") && sentence(0, true).contains("even"));
    }
}
