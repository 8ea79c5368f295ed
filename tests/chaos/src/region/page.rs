//! The report of a run of datanode faults: `figures/region-faults.md` in the target directory.

use super::summary::{COLUMNS, Row, Safety};
use crate::order::Scale;
use crate::report::matrix::table_of_page;

/// What the page says of words. The table and the machine go above it, and change with each run.
const DEFINITIONS: &str = "\
*Gap* is the longest time between two acknowledged puts to a region, including the writer's own pace.
`mod.rs` and `summary.rs` in tests/chaos/src/region describe each fault and column.
";

/// The page of a run, with the rows of the page before it that this run has nothing to say about.
pub fn page(rows: &[Row], safety: &Safety, scale: Scale, machine: &str, before: &str) -> String {
    let mut text =
        String::from("# Fault matrix of regions\n\nWritten by `make chaos`; do not edit it by hand.\n\n");
    text.push_str(&format!(
        "Three members of etcd, three replicas and {} datanodes with {} regions each on one shared directory, every process in \
         a\nnetwork namespace of its own, a heartbeat interval of 1 s, a TTL and a region lease of 5 s (the defaults), release \
         builds.\nOn {machine}: the rows of the last build.\n\nTimes are in milliseconds.\n\n",
        scale.nodes, scale.regions
    ));
    text.push_str(&table_of_page(&COLUMNS, rows, before));
    text.push_str(&format!(
        "\nIn all rounds of the last run together, of {} noted puts: **{} overlapping writers**, **{} writes of an older epoch accepted**, \
         **{} lost puts**; of {} strict reads **{} stale**; **{} procedures unfinished**, **{} findings in the store**. Of {} changes of routes two frontends missed **{}**; 99 of 100 were seen within \
         **{:.1} ms** of their commit.\n\n",
        safety.writes,
        safety.overlapping_writers,
        safety.older_epoch_accepted,
        safety.lost_puts,
        safety.reads,
        safety.stale_reads,
        safety.procedures_unfinished,
        safety.findings,
        safety.route_changes,
        safety.routes_missed,
        safety.route_p99.as_secs_f64() * 1e3,
    ));
    text.push_str(DEFINITIONS);
    text
}
