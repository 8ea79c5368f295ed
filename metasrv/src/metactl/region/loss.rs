//! `metactl region accept-loss`: what is lost of regions whose storage is gone, and giving it up.

use std::time::Duration;

use metasrv_proto::admin::{AcceptLossRequest, RegionLoss};
use serde::Serialize;
use tokio::time::Instant;

use crate::cli::AcceptLoss;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Shown, print_list, say};
use crate::session::Session;
use crate::text::{Moment, cell, count, unless_zero};

/// Time limit for temporary refusals. It covers a default lease several times.
const RETRY_LIMIT: Duration = Duration::from_secs(60);

/// Interval between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// What is lost of a region.
#[derive(Serialize)]
struct LossRow {
    region_id: u64,
    /// What was written to it is given up. False: see `refusal`, or it was a dry run.
    given_up: bool,
    /// Id of the storage that had its data. Empty: not known.
    storage: String,
    /// The datanode that led it last, and when that was heard of.
    last_node_id: u64,
    last_node_heard: Moment,
    /// What it held about, as its datanode said last. Null: not known.
    approximate_bytes: Option<u64>,
    /// All that was written up to this epoch is lost.
    epoch: u64,
    /// The datanode on which it begins anew. Null: none.
    to_node_id: Option<u64>,
    /// Why nothing is given up. Null: nothing is against it.
    refusal: Option<String>,
}

impl Row for LossRow {
    const COLUMNS: &'static [Column<LossRow>] = &[
        Column { title: "REGION", shown: Shown::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "STORAGE", shown: Shown::Always, cell: |row, _| cell(&row.storage) },
        Column { title: "LAST NODE", shown: Shown::Always, cell: |row, _| row.last_node_id.to_string() },
        Column { title: "HEARD", shown: Shown::Always, cell: |row, now| row.last_node_heard.age(now) },
        Column { title: "BYTES", shown: Shown::Always, cell: |row, _| count(row.approximate_bytes) },
        Column { title: "LOST UP TO EPOCH", shown: Shown::Always, cell: |row, _| row.epoch.to_string() },
        Column { title: "BEGINS ANEW ON", shown: Shown::Always, cell: |row, _| count(row.to_node_id) },
        Column {
            title: "NOT GIVEN UP, BECAUSE",
            shown: Shown::Always,
            cell: |row, _| cell(row.refusal.as_deref().unwrap_or_default()),
        },
    ];
}

impl LossRow {
    fn of(loss: RegionLoss, dry_run: bool) -> LossRow {
        let refusal = Some(loss.refusal).filter(|refusal| !refusal.is_empty());
        LossRow {
            region_id: loss.region_id,
            given_up: refusal.is_none() && !dry_run,
            storage: loss.storage,
            last_node_id: loss.last_node,
            last_node_heard: Moment(loss.last_node_heard_ms),
            approximate_bytes: loss.approximate_bytes,
            epoch: loss.epoch,
            to_node_id: unless_zero(loss.to_node),
            refusal,
        }
    }
}

/// Gives it up, or says what that is.
pub async fn accept(session: &Session, accept: AcceptLoss) -> Result<(), Failure> {
    let AcceptLoss { regions, reason, dry_run } = accept;
    let request = AcceptLossRequest { region_ids: regions, reason, dry_run };
    let look = "`metactl events` tells whether it was done; look before you repeat it.";
    let mut losses = session.change(session.operations().accept_loss(request.clone()), look).await?.regions;
    let waits = |loss: &&RegionLoss| loss.retry && !dry_run;
    if let Some(loss) = losses.iter().find(waits) {
        say(&format!("waiting, with the failover of region {} held: {}", loss.region_id, loss.refusal));
    }
    let began = Instant::now();
    while losses.iter().any(|loss| waits(&loss)) && began.elapsed() < RETRY_LIMIT {
        let region_ids = losses.iter().filter(waits).map(|loss| loss.region_id).collect();
        let retry = async {
            tokio::time::sleep(RETRY_INTERVAL).await;
            session
                .again()
                .operations()
                .accept_loss(AcceptLossRequest { region_ids, ..request.clone() })
                .await
        };
        let answers = session.change(retry, look).await?.regions;
        for (loss, answer) in losses.iter_mut().filter(|loss| loss.retry).zip(answers) {
            *loss = answer;
        }
    }
    let rows: Vec<LossRow> = losses.into_iter().map(|loss| LossRow::of(loss, dry_run)).collect();
    print_list(&rows, session.format)?;
    match rows.iter().filter(|row| row.refusal.is_some()).count() {
        0 => Ok(()),
        refused => {
            let what = format!("{refused} of {} regions are not given up", rows.len());
            Err(Failure::new(Exit::Refused, what).advise("The last column says why."))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::document;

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
        let json = document(&LossRow::of(loss, false), Format::Jsonl);
        let expected = concat!(
            r#"{"region_id":7,"given_up":true,"storage":"s","last_node_id":1,"last_node_heard":null,"#,
            r#""approximate_bytes":null,"epoch":3,"to_node_id":2,"refusal":null}"#,
            "\n"
        );
        assert_eq!(json.as_deref(), Ok(expected));
    }
}
