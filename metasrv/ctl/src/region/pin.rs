//! `metactl region unpin`, and the note that the commands that pin a region print.

use std::collections::BTreeSet;

use metasrv_proto::admin::UnpinRegionsRequest;
use metasrv_report::text::yes_or_no;
use serde::Serialize;

use crate::cli::{Format, UnpinArgs};
use crate::exit::Failure;
use crate::output::{Column, Row, Visibility, print_list, print_stderr};
use crate::session::Session;

/// Maximum number of regions per call. This is the leader's limit.
const MAX_REGIONS_PER_CALL: usize = 100;

/// A region that is not pinned any more.
#[derive(Serialize)]
struct UnpinRow {
    /// Id of the region.
    region_id: u64,
    /// Whether the region was pinned to its datanode before the command.
    was_pinned: bool,
}

impl Row for UnpinRow {
    const COLUMNS: &'static [Column<UnpinRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column {
            title: "WAS PINNED",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.was_pinned)),
        },
    ];
}

/// Unpins regions in the order of their ids, and prints them. Each call to the leader is atomic. If one fails,
/// the regions of the earlier calls stay unpinned, and are printed.
pub async fn unpin(session: &Session, unpin: UnpinArgs) -> Result<(), Failure> {
    let regions = Vec::from_iter(BTreeSet::from_iter(unpin.regions));
    let mut rows = Vec::new();
    for chunk in regions.chunks(MAX_REGIONS_PER_CALL) {
        let request = UnpinRegionsRequest { region_ids: chunk.to_vec(), reason: unpin.why.reason.clone() };
        let operations = session.operations();
        let change = operations.unpin_regions(request);
        match session.run_change(change, "Repeat the command: unpinning a region twice is harmless.").await {
            Ok(response) => rows.extend(
                chunk
                    .iter()
                    .map(|id| UnpinRow { region_id: *id, was_pinned: response.region_ids.contains(id) }),
            ),
            Err(failure) if rows.is_empty() => return Err(failure),
            Err(failure) => {
                print_list(&rows, session.format)?;
                print_stderr(&format!(
                    "unpinned {} of {} regions before this error",
                    rows.len(),
                    regions.len()
                ));
                return Err(failure);
            }
        }
    }
    print_list(&rows, session.format)
}

/// Prints a note that `flag` has pinned `regions` to a datanode. JSON output gets no note.
pub fn print_pin_note_for(session: &Session, flag: &str, node: u64, regions: &[u64]) {
    /// Number of ids that fit into a command on one line.
    const MAX_NAMED: usize = 8;
    let ids = match regions.len() {
        1..=MAX_NAMED => regions.iter().map(u64::to_string).collect::<Vec<_>>().join(" "),
        _ => "REGION…".to_owned(),
    };
    let subject = if regions.len() == 1 { "the region" } else { "the regions" };
    if matches!(session.format, Format::Table | Format::Wide) {
        print_stderr(&format!(
            "note: {flag} pins {subject} to datanode {node}. To allow automatic balancing, run `metactl region unpin {ids}`"
        ));
    }
}
