//! `metactl fsck`: checks that all stored metadata is readable and consistent. Changes nothing.
//!
//! Any replica can run the check, so it works without a leader. If the command line names the store,
//! `metactl` reads it directly.

use metasrv_base::config::setting::StoreFlags;
use metasrv_base::format::format_count;
use metasrv_proto::admin::{CheckStoreResponse, Finding};
use metasrv_report::text::cell;
use metasrv_store::snapshot::check::check_store;
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print, render_pairs, render_table, render_value};
use crate::session::Session;
use crate::store;

/// The result of a consistency check of the store.
#[derive(Serialize)]
struct FsckReport {
    /// The revision of the metadata that was checked.
    revision: u64,
    /// Number of records that were checked.
    records: u64,
    /// The inconsistencies that were found.
    findings: Vec<FindingRow>,
}

/// An inconsistency in one stored record.
#[derive(Serialize)]
pub struct FindingRow {
    /// The key of the inconsistent record.
    pub key: String,
    /// A description of the inconsistency.
    pub what: String,
}

impl From<Finding> for FindingRow {
    fn from(Finding { key, what }: Finding) -> FindingRow {
        FindingRow { key, what }
    }
}

impl Row for FindingRow {
    const COLUMNS: &'static [Column<FindingRow>] = &[
        Column { title: "KEY", visibility: Visibility::Always, cell: |row, _| cell(&row.key) },
        Column { title: "WHAT IS WRONG", visibility: Visibility::Always, cell: |row, _| cell(&row.what) },
    ];
}

impl From<CheckStoreResponse> for FsckReport {
    fn from(answer: CheckStoreResponse) -> FsckReport {
        FsckReport {
            revision: answer.revision,
            records: answer.records,
            findings: answer.findings.into_iter().map(FindingRow::from).collect(),
        }
    }
}

impl FsckReport {
    fn render(&self, format: Format, now_ms: u64) -> String {
        let mut page = render_pairs(&[
            ("REVISION", self.revision.to_string()),
            ("RECORDS", self.records.to_string()),
            ("FINDINGS", self.findings.len().to_string()),
        ]);
        if !self.findings.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.findings, format, now_ms));
        }
        page
    }

    fn fail_on_findings(&self) -> Result<(), Failure> {
        match self.findings.len() {
            0 => Ok(()),
            count => Err(Failure::new(
                Exit::Unhealthy,
                format!(
                    "found {} in {}",
                    format_count(count, "problem"),
                    format_count(self.records, "record")
                ),
            )
            .with_advice(
                "Do not edit the store. Keep this output and a snapshot of etcd, and report the \
                         problem.",
            )),
        }
    }
}

/// Checks the store through a replica and prints the result. Fails if there are findings.
pub async fn check(session: &Session) -> Result<(), Failure> {
    print_report(FsckReport::from(session.operations().check_store().await?), session.format)
}

/// Checks the store through a replica, and returns the rendered result.
pub async fn render_check(session: &Session) -> Result<String, Failure> {
    let check = FsckReport::from(session.operations().check_store().await?);
    render_value(&check, |check, now| check.render(session.format, now), session.format)
}

/// Checks the store directly, without a replica, and prints the result. Fails if there are findings.
pub async fn check_stored(flags: &StoreFlags, format: Format) -> Result<(), Failure> {
    let opened = store::open(flags, store::IfMissing::Fail).await?;
    let checked = check_store(opened.store.as_ref(), &opened.keys).await;
    print_report(
        FsckReport::from(checked.map_err(|status| Failure::new(Exit::Failed, status.message()))?),
        format,
    )
}

fn print_report(check: FsckReport, format: Format) -> Result<(), Failure> {
    print(&render_value(&check, |check, now| check.render(format, now), format)?)?;
    check.fail_on_findings()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::render_json;

    fn check(findings: Vec<Finding>) -> FsckReport {
        FsckReport::from(CheckStoreResponse { revision: 12, records: 40, findings })
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let found = Finding { key: "/metasrv/v1/region/7".to_owned(), what: "epoch 0".to_owned() };
        let json = render_json(&check(vec![found]), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"revision":12,"records":40,"findings":[{"key":"/metasrv/v1/region/7","what":"epoch 0"}]}"#,
                "\n"
            ))
        );
    }

    #[test]
    fn a_finding_is_unhealthy_and_none_is_well() {
        assert_eq!(check(Vec::new()).fail_on_findings(), Ok(()));
        assert_eq!(check(Vec::new()).render(Format::Table, 0), "REVISION  12\nRECORDS   40\nFINDINGS  0\n");
        let bad = check(vec![Finding { key: "k".to_owned(), what: "bad".to_owned() }]);
        assert_eq!(bad.fail_on_findings().err().map(|failure| failure.exit), Some(Exit::Unhealthy));
        assert!(bad.render(Format::Table, 0).ends_with("KEY  WHAT IS WRONG\nk    bad\n"));
    }
}
