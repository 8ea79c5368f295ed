//! `metactl region accept-loss`: gives up the data of regions whose storage is gone, to make them writable
//! again.

use std::time::Duration;

use metasrv_base::format::format_count as count_of;
use metasrv_proto::admin::{AcceptLossRequest, RegionLoss};
use metasrv_report::text::{Timestamp, cell, format_count, unless_zero};
use serde::Serialize;
use tokio::time::Instant;

use crate::cli::AcceptLossArgs;
use crate::confirm::{can_prompt, prompt};
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_list, print_stderr};
use crate::session::Session;

/// Time limit for retrying temporary refusals. Covers a default lease several times.
const RETRY_LIMIT: Duration = Duration::from_secs(60);

/// Interval between retries after a temporary refusal.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The data loss of one region, and whether it was accepted.
#[derive(Serialize)]
struct LossRow {
    /// Id of the region.
    region_id: u64,
    /// Whether the leader accepted the loss of the region's data. False after a dry run, or if `refusal` is
    /// set.
    given_up: bool,
    /// Id of the storage that held the region's data. Empty if unknown.
    storage: String,
    /// Id of the datanode that last held the region.
    last_node_id: u64,
    /// Time of the last contact with the datanode `last_node_id`.
    last_node_heard: Timestamp,
    /// The region's size as its datanode last reported it. Null if unknown.
    approximate_bytes: Option<u64>,
    /// All writes that the region accepted in this epoch or an earlier one are lost.
    epoch: u64,
    /// Id of the datanode on which the region reopens without the lost data. Null if no datanode can take the
    /// region.
    to_node_id: Option<u64>,
    /// The reason why the leader refused to accept the loss of the data. Null if it did not refuse.
    refusal: Option<String>,
    /// What accepting the loss drops, and what it keeps.
    drops: String,
}

impl Row for LossRow {
    const COLUMNS: &'static [Column<LossRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "STORAGE", visibility: Visibility::Always, cell: |row, _| cell(&row.storage) },
        Column {
            title: "LAST NODE",
            visibility: Visibility::Always,
            cell: |row, _| row.last_node_id.to_string(),
        },
        Column {
            title: "LAST SEEN",
            visibility: Visibility::Always,
            cell: |row, now| row.last_node_heard.age(now),
        },
        Column {
            title: "BYTES",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.approximate_bytes),
        },
        Column {
            title: "LOST UP TO EPOCH",
            visibility: Visibility::Always,
            cell: |row, _| row.epoch.to_string(),
        },
        Column {
            title: "REOPENS ON",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.to_node_id),
        },
        Column {
            title: "REFUSAL",
            visibility: Visibility::Always,
            cell: |row, _| cell(row.refusal.as_deref().unwrap_or_default()),
        },
    ];
}

impl LossRow {
    fn from_loss(loss: RegionLoss, dry_run: bool) -> LossRow {
        let refusal = Some(loss.refusal).filter(|refusal| !refusal.is_empty());
        LossRow {
            region_id: loss.region_id,
            given_up: refusal.is_none() && !dry_run,
            storage: loss.storage,
            last_node_id: loss.last_node,
            last_node_heard: Timestamp(loss.last_node_heard_ms),
            approximate_bytes: loss.approximate_bytes,
            epoch: loss.epoch,
            to_node_id: unless_zero(loss.to_node),
            refusal,
            drops: loss.drops,
        }
    }
}

/// Accepts the data loss of the given regions, or only prints it with `--dry-run`.
pub async fn accept(session: &Session, accept: AcceptLossArgs) -> Result<(), Failure> {
    let AcceptLossArgs { regions, reason, dry_run, yes } = accept;
    let request = AcceptLossRequest { region_ids: regions, reason, dry_run };
    let prompts = !dry_run && !yes && can_prompt();
    if prompts {
        let preview =
            session.operations().accept_loss(AcceptLossRequest { dry_run: true, ..request.clone() }).await?;
        print_drops(&preview.regions);
        prompt(&format!(
            "Accept the data loss of {}? This cannot be undone.",
            count_of(preview.regions.len(), "region")
        ))?;
    }
    let session = &session.with_new_deadline();
    let advice = "Before you retry, run `metactl events --kind region_loss_accepted` to check whether the loss was accepted.";
    let mut losses =
        session.run_change(session.operations().accept_loss(request.clone()), advice).await?.regions;
    let waits = |loss: &&RegionLoss| loss.retry && !dry_run;
    if let Some(loss) = losses.iter().find(waits) {
        print_stderr(&format!(
            "waiting: the failover of region {} is on hold: {}",
            loss.region_id, loss.refusal
        ));
    }
    let began = Instant::now();
    while losses.iter().any(|loss| waits(&loss)) && began.elapsed() < RETRY_LIMIT {
        let region_ids = losses.iter().filter(waits).map(|loss| loss.region_id).collect();
        let retry = async {
            tokio::time::sleep(RETRY_INTERVAL).await;
            session
                .with_new_deadline()
                .operations()
                .accept_loss(AcceptLossRequest { region_ids, ..request.clone() })
                .await
        };
        let answers = session.run_change(retry, advice).await?.regions;
        for (loss, answer) in losses.iter_mut().filter(|loss| loss.retry).zip(answers) {
            *loss = answer;
        }
    }
    if !prompts {
        print_drops(&losses);
    }
    let rows: Vec<LossRow> = losses.into_iter().map(|loss| LossRow::from_loss(loss, dry_run)).collect();
    print_list(&rows, session.format)?;
    match rows.iter().find_map(|row| Some((row.region_id, row.refusal.as_deref()?))) {
        None if dry_run => Ok(()),
        None => {
            print_stderr(&format!("accepted the data loss of {}", count_of(rows.len(), "region")));
            Ok(())
        }
        Some((region, why)) => {
            let refused = rows.iter().filter(|row| row.refusal.is_some()).count();
            let what = format!("the leader refused {refused} of {}", count_of(rows.len(), "region"));
            Err(Failure::new(Exit::Refused, what).with_advice(format!("Region {region}: {}", cell(why))))
        }
    }
}

fn print_drops(losses: &[RegionLoss]) {
    for loss in losses.iter().filter(|loss| !loss.drops.is_empty()) {
        print_stderr(&format!("region {}: {}", loss.region_id, loss.drops));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    #[test]
    fn the_names_of_its_fields_stay() {
        let loss = RegionLoss {
            region_id: 7,
            storage: "s".to_owned(),
            last_node: 1,
            epoch: 3,
            to_node: 2,
            ..Default::default()
        };
        let json = render_json(&LossRow::from_loss(loss, false), Format::Jsonl);
        let expected = concat!(
            r#"{"region_id":7,"given_up":true,"storage":"s","last_node_id":1,"last_node_heard":null,"#,
            r#""approximate_bytes":null,"epoch":3,"to_node_id":2,"refusal":null,"drops":""}"#,
            "\n"
        );
        assert_eq!(json.as_deref(), Ok(expected));
    }
}
