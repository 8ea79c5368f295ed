//! `metactl etcd reclaim-space`: makes an etcd that is out of space accept writes again.

use metasrv_base::format::format_count;
use metasrv_report::text::cell;
use metasrv_store::etcd::maintenance::{self, Reclaimed};
use metasrv_store::store::StoreError;
use serde::Serialize;

use crate::cli::{EtcdCommand, Format};
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print, print_warnings, render_table, render_value};
use crate::{confirm, store};

/// The output of `metactl etcd reclaim-space`. The JSON field names are stable.
#[derive(Serialize)]
struct ReclaimPage {
    /// The revision below which etcd's history was discarded.
    revision: i64,
    /// The members of etcd that were defragmented.
    members: Vec<MemberRow>,
    /// Number of etcd's alarms that were cleared.
    cleared_alarms: usize,
}

#[derive(Serialize)]
struct MemberRow {
    /// URL of the etcd member.
    endpoint: String,
    /// Size of the member's database before defragmentation.
    bytes_before: u64,
    /// Size of the member's database after defragmentation.
    bytes_after: u64,
}

impl Row for MemberRow {
    const COLUMNS: &'static [Column<MemberRow>] = &[
        Column { title: "ENDPOINT", visibility: Visibility::Always, cell: |row, _| cell(&row.endpoint) },
        Column {
            title: "BYTES BEFORE",
            visibility: Visibility::Always,
            cell: |row, _| row.bytes_before.to_string(),
        },
        Column {
            title: "BYTES AFTER",
            visibility: Visibility::Always,
            cell: |row, _| row.bytes_after.to_string(),
        },
    ];
}

impl From<Reclaimed> for ReclaimPage {
    fn from(reclaimed: Reclaimed) -> ReclaimPage {
        let members = reclaimed.members.into_iter().map(|member| MemberRow {
            endpoint: member.endpoint,
            bytes_before: member.bytes_before,
            bytes_after: member.bytes_after,
        });
        ReclaimPage {
            revision: reclaimed.revision,
            members: members.collect(),
            cleared_alarms: reclaimed.cleared_alarms,
        }
    }
}

impl ReclaimPage {
    fn render(&self, format: Format, now_ms: u64) -> String {
        format!(
            "{}\nCompacted etcd up to revision {}, and cleared {}.\n\
             If etcd fills up again, turn on its --auto-compaction-retention, or raise its\n--quota-backend-bytes.\n",
            render_table(&self.members, format, now_ms),
            self.revision,
            format_count(self.cleared_alarms, "alarm"),
        )
    }
}

/// Runs an `etcd` subcommand.
pub async fn run(command: EtcdCommand, format: Format) -> Result<(), Failure> {
    let EtcdCommand::ReclaimSpace { yes, store } = command;
    let members = store::etcd_members(&store).await?;
    if !yes && let Some(key) = maintenance::find_foreign_key(&members).await.map_err(maintenance_failure)? {
        let question = format!(
            "etcd has keys of another application, such as {key:?}. Discard their old revisions too, and pause each \
             member in turn?"
        );
        if !confirm::can_prompt() {
            return Err(confirm::needs_yes_flag(&question));
        }
        confirm::prompt(&question)?;
    }
    let reclaimed = maintenance::reclaim_space(&members).await.map_err(maintenance_failure)?;
    if reclaimed.skipped_members > 0 {
        let skipped = format_count(reclaimed.skipped_members, "etcd member");
        print_warnings(&[format!(
            "skipped {skipped}, which may raise the alarm again. Start all members, and list each in --etcd-endpoints"
        )]);
    }
    print(&render_value(&ReclaimPage::from(reclaimed), |page, now| page.render(format, now), format)?)
}

fn maintenance_failure(error: StoreError) -> Failure {
    match error {
        StoreError::Refused { .. } => Failure::new(Exit::Refused, error.to_string()).with_advice(
            "Maintenance needs etcd's root role. Pass such a user in --etcd-user and --etcd-password-file.",
        ),
        StoreError::OutOfSpace => Failure::new(Exit::Refused, "etcd is still full: its live data exceeds its quota".to_owned())
            .with_advice("Restart etcd with a higher --quota-backend-bytes, or delete keys of its other users. Then run this command again."),
        error => store::store_failure(error),
    }
}
