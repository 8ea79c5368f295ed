//! `metactl snapshot confirm`: releases the keys that the leader holds after a restore, and clears its warnings.

use metasrv_base::format::format_count;
use metasrv_proto::admin::ConfirmRestoreRequest;
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::GlobalArgs;
use crate::exit::{Exit, Failure};
use crate::output::{print, render_value};
use crate::session::Session;

/// The output of `metactl snapshot confirm`. The JSON field names are stable.
#[derive(Serialize)]
struct Confirmation {
    /// Whether the command ran with `--dry-run`, and so changed nothing.
    dry_run: bool,
    /// The regions whose keys the leader blocked after the restore. The leader blocks keys if it cannot tell
    /// from the storage which region has their newest values.
    held: Vec<HeldRegion>,
    /// Warnings that clients may no longer see some writes that were made after the snapshot was taken.
    warnings: Vec<String>,
    /// Number of restored regions that the leader has not yet checked against the datanodes' storage. These
    /// regions stay closed, and the command exits with 5.
    pending_regions: u64,
}

#[derive(Serialize)]
struct HeldRegion {
    /// Id of the region.
    region_id: u64,
    /// The reason why the leader blocked the region's keys after the restore.
    why: String,
}

impl Confirmation {
    fn render(&self) -> String {
        let held =
            self.held.iter().map(|held| format!("held: region {}: {}\n", held.region_id, cell(&held.why)));
        let warnings = self.warnings.iter().map(|warning| format!("warning: {}\n", cell(warning)));
        let end = match (self.held.is_empty() && self.warnings.is_empty(), self.dry_run) {
            (true, _) => "No keys are held, and there is no warning to confirm.\n",
            (false, true) => {
                "Nothing was changed. `metactl snapshot confirm` releases held keys and clears the warnings. It hides newer \
                 writes to keys that were split or merged after the snapshot.\n"
            }
            (false, false) => "Confirmed. Held keys are released, and the warnings are cleared.\n",
        };
        held.chain(warnings).chain([end.to_owned()]).collect()
    }
}

/// Confirms the restore, or lists what a confirmation would cover.
pub async fn run(global: &GlobalArgs, reason: String, dry_run: bool) -> Result<(), Failure> {
    let session = Session::start(global)?;
    session.wait_for_replica().await;
    let operations = session.operations();
    let call = operations.confirm_restore(ConfirmRestoreRequest { reason, dry_run });
    let response = session
        .run_change(call, "`metactl snapshot confirm --dry-run` shows what is left to confirm.")
        .await?;
    let held = response.released.into_iter().map(|it| HeldRegion { region_id: it.region_id, why: it.why });
    let confirmation = Confirmation {
        dry_run,
        held: held.collect(),
        warnings: response.warnings,
        pending_regions: response.pending_regions,
    };
    print(&render_value(&confirmation, |confirmation, _| confirmation.render(), session.format)?)?;
    match confirmation.pending_regions {
        0 => Ok(()),
        pending => {
            let what = format!(
                "the leader has yet to compare {} with the storage, and opens a region only after that",
                format_count(pending, "restored region")
            );
            Err(Failure::new(Exit::Refused, what)
                .with_advice("Run `metactl status` to see what the leader is waiting for."))
        }
    }
}
