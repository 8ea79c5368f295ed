//! `metactl region set`.

use std::collections::BTreeSet;

use metasrv_proto::admin::SetFollowersRequest;
use serde::Serialize;

use crate::cli::SetRegionsArgs;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_one, print_warnings};
use crate::session::Session;

/// Maximum number of region ids in one call. This is the leader's limit, checked before the request is sent.
const MAX_REGIONS_PER_CALL: usize = 1_000;

/// The result of `metactl region set`.
#[derive(Serialize)]
struct SetRow {
    /// Number of regions that the command selected.
    regions: u64,
    /// Number of selected regions whose number of followers the command changed.
    changed: u64,
    /// Number of followers that each selected region should have now.
    wanted_followers: u32,
}

impl Row for SetRow {
    const COLUMNS: &'static [Column<SetRow>] = &[
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column { title: "CHANGED", visibility: Visibility::Always, cell: |row, _| row.changed.to_string() },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::Always,
            cell: |row, _| row.wanted_followers.to_string(),
        },
    ];
}

/// Sets the wanted number of followers of regions outside any keyspace, and prints how many changed.
pub async fn set(session: &Session, args: SetRegionsArgs) -> Result<(), Failure> {
    let SetRegionsArgs { regions, group, cluster, followers, why } = args;
    let region_ids = Vec::from_iter(BTreeSet::from_iter(regions));
    if region_ids.len() > MAX_REGIONS_PER_CALL {
        let what =
            format!("{} regions were given, but the limit is {MAX_REGIONS_PER_CALL}", region_ids.len());
        return Err(Failure::new(Exit::Usage, what).with_advice("Use --group, or several commands."));
    }
    let group = group.unwrap_or_default();
    let request =
        SetFollowersRequest { region_ids, group, cluster_id: cluster, followers, reason: why.reason };
    let operations = session.operations();
    let change = operations.set_followers(request);
    let response =
        session.run_change(change, "Repeat the command: setting followers twice is harmless.").await?;
    print_warnings(&response.warnings);
    let row = SetRow { regions: response.regions, changed: response.changed, wanted_followers: followers };
    print_one(&row, session.format)
}
