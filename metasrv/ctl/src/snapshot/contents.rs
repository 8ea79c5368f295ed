//! The summary of a snapshot that `metactl snapshot save` and `show` print.

use std::path::Path;

use metasrv_report::text::{HexId, Timestamp, cell};
use metasrv_store::snapshot::Snapshot;
use serde::Serialize;

use crate::cli::Format;
use crate::fsck::FindingRow;
use crate::output::{render_pairs, render_table};

/// A summary of a snapshot file. The JSON field names are stable.
#[derive(Serialize)]
pub struct SnapshotSummary {
    /// Path of the snapshot file.
    file: String,
    /// Size of the file.
    bytes: u64,
    /// The checksum from the file's header.
    sha256: String,
    /// The key prefix from which the snapshot was taken.
    prefix: String,
    /// Id of the installation from which the snapshot was taken.
    installation: HexId,
    /// The metadata store that was read: `etcd` with the id of the etcd cluster, or `embedded`.
    source: String,
    /// The revision of the metadata that was saved.
    revision: i64,
    /// Time at which the snapshot was taken.
    taken_at: Timestamp,
    /// The program that took the snapshot.
    taken_by: String,
    /// The highest term (election number) in the snapshot, including terms that standbys have reserved.
    term: u64,
    /// The highest epoch of a region in the snapshot.
    highest_epoch: u64,
    /// The highest region id that had been assigned.
    last_region_id: u64,
    /// Number of records in the snapshot.
    records: u64,
    /// Number of regions in the snapshot.
    regions: u64,
    /// Number of nodes in the snapshot.
    nodes: u64,
    /// Number of migrations and drains that were running.
    procedures: u64,
    /// The inconsistencies that `metactl fsck` would find in the snapshot.
    pub findings: Vec<FindingRow>,
}

impl SnapshotSummary {
    /// Summarizes a snapshot and checks its consistency. `bytes` and `digest` describe the file at `path`.
    pub fn from_snapshot(path: &Path, snapshot: &Snapshot, bytes: u64, digest: &[u8]) -> SnapshotSummary {
        let header = &snapshot.header;
        SnapshotSummary {
            file: path.display().to_string(),
            bytes,
            sha256: const_hex::encode(digest),
            prefix: header.prefix.clone(),
            installation: HexId(header.installation),
            source: header.source.clone(),
            revision: header.revision,
            taken_at: Timestamp(header.taken_at_ms),
            taken_by: header.taken_by.clone(),
            term: header.high_water_marks.term,
            highest_epoch: header.high_water_marks.epoch,
            last_region_id: header.high_water_marks.region,
            records: header.records(),
            regions: header.count("region"),
            nodes: header.count("node"),
            procedures: header.count("procedure"),
            findings: snapshot.check().findings.into_iter().map(FindingRow::from).collect(),
        }
    }

    /// Renders the summary as human-readable text.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        let mut page = render_pairs(&[
            ("FILE", cell(&self.file)),
            ("TAKEN", format!("{} ({})", self.taken_at.format_local(), self.taken_at.age(now_ms))),
            ("FROM", format!("{}, {}, revision {}", cell(&self.source), cell(&self.prefix), self.revision)),
            ("INSTALLATION", self.installation.to_string()),
            ("TERM", self.term.to_string()),
            (
                "REGIONS",
                format!(
                    "{} (last id {}, highest epoch {})",
                    self.regions, self.last_region_id, self.highest_epoch
                ),
            ),
            ("NODES", self.nodes.to_string()),
            ("PROCEDURES", self.procedures.to_string()),
            ("RECORDS", format!("{} in {} bytes", self.records, self.bytes)),
            ("SHA256", self.sha256.clone()),
            ("FINDINGS", self.findings.len().to_string()),
        ]);
        if !self.findings.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.findings, format, now_ms));
        }
        page
    }
}
