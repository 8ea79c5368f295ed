//! `metactl region retry`: ends the back-off of quarantined regions.

use std::collections::BTreeSet;

use metasrv_proto::admin::RetryRegionsRequest;
use metasrv_report::text::yes_or_no;
use serde::Serialize;

use crate::cli::RetryArgs;
use crate::exit::Failure;
use crate::output::{Column, Row, Visibility, print_list};
use crate::session::Session;

/// A region whose retry was requested.
#[derive(Serialize)]
struct RetryRow {
    /// Id of the region.
    region_id: u64,
    /// Whether the region or one of its copies was quarantined before the command.
    was_quarantined: bool,
}

impl Row for RetryRow {
    const COLUMNS: &'static [Column<RetryRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column {
            title: "WAS QUARANTINED",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.was_quarantined)),
        },
    ];
}

/// Retries regions, and prints them in the order of their ids.
pub async fn run(session: &Session, retry: RetryArgs) -> Result<(), Failure> {
    let region_ids = Vec::from_iter(BTreeSet::from_iter(retry.regions));
    let (request, operations) = (
        RetryRegionsRequest { region_ids: region_ids.clone(), reason: retry.why.reason },
        session.operations(),
    );
    let change = operations.retry_regions(request);
    let retried = session
        .run_change(change, "Run `metactl status` to see whether the regions are still quarantined.")
        .await?;
    let row = |region_id| RetryRow { region_id, was_quarantined: retried.region_ids.contains(&region_id) };
    print_list(&region_ids.into_iter().map(row).collect::<Vec<_>>(), session.format)
}
