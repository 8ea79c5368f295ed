//! `metactl region migrate` and `metactl region drop`: move or remove one region.

use metasrv_client::ClientError;
use metasrv_proto::admin::{DropRegionRequest, MigrateRegionRequest};
use metasrv_report::text::{cell, yes_or_no};
use serde::Serialize;

use crate::cli::{DropRegionArgs, MigrateArgs};
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_one, print_stderr};
use crate::procedure::{ProcedureRef, wait_for_end, wait_for_writers};
use crate::session::{PollResult, Session};

/// The result of starting a migration.
#[derive(Serialize)]
struct MigrationRow {
    /// Id of the region that moves.
    region_id: u64,
    /// Id of the migration that was started.
    procedure_id: u64,
    /// Id of the datanode that the region leaves.
    from_node_id: u64,
    /// Id of the target datanode.
    to_node_id: u64,
}

impl Row for MigrationRow {
    const COLUMNS: &'static [Column<MigrationRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "FROM", visibility: Visibility::Always, cell: |row, _| row.from_node_id.to_string() },
        Column { title: "TO", visibility: Visibility::Always, cell: |row, _| row.to_node_id.to_string() },
        Column {
            title: "PROCEDURE",
            visibility: Visibility::Always,
            cell: |row, _| row.procedure_id.to_string(),
        },
    ];
}

/// The result of dropping a region.
#[derive(Serialize)]
struct DropRow {
    /// Id of the dropped region.
    region_id: u64,
    /// The last epoch of the dropped region.
    epoch: u64,
    /// Always true.
    dropped: bool,
}

impl Row for DropRow {
    const COLUMNS: &'static [Column<DropRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |row, _| row.epoch.to_string() },
        Column {
            title: "DROPPED",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.dropped)),
        },
    ];
}

/// Starts a region's migration. With `--wait`, waits until the region is writable on its new datanode.
pub async fn migrate(session: &Session, migrate: MigrateArgs) -> Result<(), Failure> {
    let MigrateArgs { region, to, why, wait } = migrate;
    let request = MigrateRegionRequest { region_id: region, to_node: to, reason: why.reason };
    let advice = format!(
        "Before you retry, run `metactl region show {region}` to check whether the region is moving."
    );
    let operations = session.operations();
    let begun = session.run_change(operations.migrate_region(request), &advice).await?;
    let row = MigrationRow {
        region_id: region,
        procedure_id: begun.procedure_id,
        from_node_id: begun.from_node,
        to_node_id: begun.to_node,
    };
    // Print before waiting: the user needs the procedure id without `--wait`, and if the wait fails.
    print_one(&row, session.format)?;
    if let Some(node) = to {
        super::pin::print_pin_note_for(session, "--to", node, &[region]);
    }
    let work = ProcedureRef::Migration { id: begun.procedure_id, region };
    if !wait {
        print_stderr(&work.advice());
        return Ok(());
    }
    let problem = wait_for_end(session, work).await?;
    let home = wait_for_writers(session, work, async || poll_writer(session, region).await).await?;
    match (home, problem) {
        (home, Some(problem)) if home != Some(begun.to_node) => {
            let what =
                format!("region {region} did not stay on datanode {}: {}", begun.to_node, cell(&problem));
            return Err(Failure::new(Exit::Failed, what)
                .with_advice(format!("`metactl why region {region}` shows where the region is now.")));
        }
        (Some(home), _) => print_stderr(&format!("region {region} is now writable on datanode {home}")),
        (None, _) => print_stderr(&format!("region {region} moved, and was then merged or dropped")),
    }
    Ok(())
}

/// Returns the datanode of a region once the region is writable, or `None` if the region no longer exists.
pub async fn poll_writer(session: &Session, region: u64) -> Result<PollResult<Option<u64>>, ClientError> {
    let found = match session.operations_for_poll().explain_region(region).await {
        Err(ClientError::NotFound(_)) => return Ok(PollResult::Ready(None)),
        found => found?,
    };
    Ok(match found.writer == "confirmed" {
        true => PollResult::Ready(Some(found.node_id)),
        false => {
            PollResult::Pending(format!("region {region} is not writable on datanode {} yet", found.node_id))
        }
    })
}

/// Drops a region, and prints its last epoch.
pub async fn drop(session: &Session, drop: DropRegionArgs) -> Result<(), Failure> {
    let request = DropRegionRequest { region_id: drop.region, reason: drop.why.reason };
    let advice = format!("`metactl region show {}` shows whether the region still exists.", drop.region);
    let operations = session.operations();
    let dropped = session.run_change(operations.drop_region(request), &advice).await?;
    print_one(&DropRow { region_id: drop.region, epoch: dropped.epoch, dropped: true }, session.format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{render_json, render_table};

    #[test]
    fn the_names_of_their_fields_stay() {
        let begun = MigrationRow { region_id: 7, procedure_id: 9, from_node_id: 1, to_node_id: 2 };
        let json = render_json(&begun, Format::Jsonl);
        let expected = "{\"region_id\":7,\"procedure_id\":9,\"from_node_id\":1,\"to_node_id\":2}\n";
        assert_eq!(json.as_deref(), Ok(expected));
        assert_eq!(
            render_table(&[begun], Format::Table, 0),
            "REGION  FROM  TO  PROCEDURE\n7       1     2   9\n"
        );
        let json = render_json(&DropRow { region_id: 7, epoch: 4, dropped: true }, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"region_id\":7,\"epoch\":4,\"dropped\":true}\n"));
    }
}
