//! `metactl node cordon`, `uncordon`, `decommission` and `restarting`: operator settings for one datanode.
//!
//! Each command prints the resulting state. Repeating a setting that already applies is not an error.

use std::time::Duration;

use metasrv_proto::admin::{AnnounceRestartRequest, CordonNodeRequest, DecommissionNodeRequest};
use metasrv_report::text::{Timestamp, format_remaining, yes_or_no};
use serde::Serialize;

use crate::cli::{DecommissionArgs, Format, NodeArg, ReasonArg, RestartArgs};
use crate::exit::Failure;
use crate::output::{Column, Row, Visibility, print_one, print_stderr};
use crate::session::Session;

/// The result of cordoning or uncordoning a datanode.
#[derive(Serialize)]
struct CordonRow {
    /// Id of the datanode.
    node_id: u64,
    /// The datanode's cluster id, which is a namespace for datanode ids and usually 0.
    cluster_id: u64,
    /// Whether the datanode is now cordoned, so that it gets no new regions.
    cordoned: bool,
}

impl Row for CordonRow {
    const COLUMNS: &'static [Column<CordonRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |node, _| node.node_id.to_string() },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |node, _| node.cluster_id.to_string(),
        },
        Column {
            title: "CORDONED",
            visibility: Visibility::Always,
            cell: |node, _| yes_or_no(Some(node.cordoned)),
        },
    ];
}

/// The result of decommissioning a datanode.
#[derive(Serialize)]
struct DecommissionRow {
    /// Id of the datanode.
    node_id: u64,
    /// The datanode's cluster id, which is a namespace for datanode ids and usually 0.
    cluster_id: u64,
    /// Always true.
    decommissioned: bool,
}

impl Row for DecommissionRow {
    const COLUMNS: &'static [Column<DecommissionRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |node, _| node.node_id.to_string() },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |node, _| node.cluster_id.to_string(),
        },
        Column {
            title: "DECOMMISSIONED",
            visibility: Visibility::Always,
            cell: |node, _| yes_or_no(Some(node.decommissioned)),
        },
    ];
}

/// The result of announcing or cancelling a datanode's restart.
#[derive(Serialize)]
struct RestartRow {
    /// Id of the datanode.
    node_id: u64,
    /// The datanode's cluster id, which is a namespace for datanode ids and usually 0.
    cluster_id: u64,
    /// Deadline of the datanode's announced restart. Its regions do not fail over before this time. Null if
    /// no restart is announced.
    restarting_until: Timestamp,
}

impl Row for RestartRow {
    const COLUMNS: &'static [Column<RestartRow>] = &[
        Column { title: "NODE", visibility: Visibility::Always, cell: |node, _| node.node_id.to_string() },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |node, _| node.cluster_id.to_string(),
        },
        Column {
            title: "REGIONS WAIT",
            visibility: Visibility::Always,
            cell: |node, now| format_remaining(node.restarting_until, now),
        },
    ];
}

/// Cordons or uncordons a datanode.
pub async fn cordon(
    session: &Session,
    which: NodeArg,
    cordoned: bool,
    why: ReasonArg,
) -> Result<(), Failure> {
    let NodeArg { node: node_id, cluster: cluster_id } = which;
    let request = CordonNodeRequest { node_id, cluster_id, cordoned, reason: why.reason };
    let operations = session.operations();
    session.run_change(operations.cordon_node(request), &verify_advice(which)).await?;
    if !cordoned && matches!(session.format, Format::Table | Format::Wide) {
        print_stderr(&format!(
            "datanode {node_id} accepts regions again. `metactl balance show` lists the next moves"
        ));
    }
    print_one(&CordonRow { node_id, cluster_id, cordoned }, session.format)
}

/// Removes a datanode from the cluster permanently.
pub async fn decommission(session: &Session, decommission: DecommissionArgs) -> Result<(), Failure> {
    let NodeArg { node: node_id, cluster: cluster_id } = decommission.which;
    let request = DecommissionNodeRequest { node_id, cluster_id, reason: decommission.why.reason };
    let operations = session.operations();
    let advice = "`metactl node list` shows whether the datanode was removed.";
    session.run_change(operations.decommission_node(request), advice).await?;
    print_one(&DecommissionRow { node_id, cluster_id, decommissioned: true }, session.format)
}

/// Announces a datanode's restart, or withdraws the announcement.
pub async fn announce_restart(session: &Session, restarting: RestartArgs) -> Result<(), Failure> {
    let NodeArg { node: node_id, cluster: cluster_id } = restarting.which;
    let request = AnnounceRestartRequest {
        node_id,
        cluster_id,
        for_ms: restarting.time.map_or(0, millis),
        reason: restarting.why.reason,
    };
    let operations = session.operations();
    let announced =
        session.run_change(operations.announce_restart(request), &verify_advice(restarting.which)).await?;
    let restarting_until = Timestamp(announced.until_ms);
    print_one(&RestartRow { node_id, cluster_id, restarting_until }, session.format)
}

/// Converts a duration to milliseconds for a request, saturating on overflow.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn verify_advice(which: NodeArg) -> String {
    format!("`metactl node show {which}` shows whether the change took effect.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{render_json, render_table};

    #[test]
    fn the_names_of_their_fields_stay() {
        let json = render_json(&CordonRow { node_id: 3, cluster_id: 0, cordoned: true }, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"node_id\":3,\"cluster_id\":0,\"cordoned\":true}\n"));
        let json =
            render_json(&DecommissionRow { node_id: 3, cluster_id: 0, decommissioned: true }, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"node_id\":3,\"cluster_id\":0,\"decommissioned\":true}\n"));
        let announced =
            RestartRow { node_id: 3, cluster_id: 0, restarting_until: Timestamp(1_700_000_000_000) };
        let json = render_json(&announced, Format::Jsonl);
        let expected = "{\"node_id\":3,\"cluster_id\":0,\"restarting_until\":\"2023-11-14T22:13:20.000Z\"}\n";
        assert_eq!(json.as_deref(), Ok(expected));
        let shown = render_table(&[announced], Format::Table, 1_699_999_940_000);
        assert_eq!(shown, "NODE  REGIONS WAIT\n3     for 1m\n");
    }

    #[test]
    fn whoever_interrupts_a_change_is_told_where_to_look() {
        assert!(verify_advice(NodeArg { node: 3, cluster: 0 }).starts_with("`metactl node show 3`"));
        assert!(
            verify_advice(NodeArg { node: 3, cluster: 2 }).starts_with("`metactl node show 3 --cluster 2`")
        );
    }
}
