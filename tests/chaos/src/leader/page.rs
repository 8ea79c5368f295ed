//! The report of a run of leader and etcd faults: `figures/leader-faults.md` in the target directory.

use super::summary::{COLUMNS, Row, Safety};
use crate::order::Scale;
use crate::report::matrix::table_of_page;

/// What the page says of words. The table and the machine go above it, and change with each run.
const DEFINITIONS: &str = "\
*Gap* is the time between two accepted heartbeats of a datanode: 1,000 without a fault. *Serving* runs from the fault to the next leader's first
response. `mod.rs` and `summary.rs` in tests/chaos/src/leader describe each fault and column.
";

/// The page of a run, with the rows of the page before it that this run has nothing to say about.
pub fn page(rows: &[Row], safety: &Safety, scale: Scale, machine: &str, before: &str) -> String {
    let mut text = String::from("# Fault matrix\n\nWritten by `make chaos`; do not edit it by hand.\n\n");
    text.push_str(&format!(
        "Three members of etcd and three replicas, each in a network namespace of its own, {} datanodes on the SDK with {} \
         regions each\nin one process, a heartbeat interval of 1 s, a TTL and a region lease of 5 s (the defaults), release \
         builds.\nOn {machine}: the rows of the last build.\n\nTimes are in milliseconds.\n\n",
        scale.nodes, scale.regions
    ));
    text.push_str(&table_of_page(&COLUMNS, rows, before));
    text.push_str(&format!(
        "\nIn all rounds of the last run together: **{} double leader instants**, **{} lost writes** ({} acknowledged, {} with an unknown \
         outcome), **{} regions moved**. {} overlapping grants, the latest {} ms after the successor's first grant.\n\n",
        safety.double_leader_instants,
        safety.lost_writes,
        safety.acknowledged,
        safety.unknown,
        safety.moved,
        safety.overlapping,
        safety.longest_overlap.as_millis(),
    ));
    text.push_str(DEFINITIONS);
    text
}
