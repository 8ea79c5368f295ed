//! Which datanode held a region from when until when, as the events tell it.

use metasrv_proto::admin::{Event, ExplainRegionResponse};
use serde::Serialize;

use super::table::{Column, Row, Shown};
use super::text::{Moment, cell, count, unless_zero};

/// One node's time with a region.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Tenure {
    region_id: u64,
    /// The datanode.
    pub node_id: u64,
    /// Null: not known.
    pub epoch: Option<u64>,
    /// Null: before the history begins.
    pub from: Moment,
    /// Null: it holds it now.
    pub until: Moment,
    /// The event that it began with. Null: it is not in the history.
    began_with: Option<String>,
    term: Option<u64>,
    procedure_id: Option<u64>,
    why: String,
}

impl Row for Tenure {
    const COLUMNS: &'static [Column<Tenure>] = &[
        Column { title: "REGION", shown: Shown::Wide, cell: |tenure, _| tenure.region_id.to_string() },
        Column { title: "NODE", shown: Shown::Always, cell: |tenure, _| tenure.node_id.to_string() },
        Column { title: "EPOCH", shown: Shown::Always, cell: |tenure, _| count(tenure.epoch) },
        Column { title: "FROM", shown: Shown::Always, cell: |tenure, _| tenure.from.clock() },
        Column { title: "UNTIL", shown: Shown::Always, cell: |tenure, _| tenure.until.clock() },
        Column {
            title: "BEGAN WITH",
            shown: Shown::Always,
            cell: |tenure, _| cell(tenure.began_with.as_deref().unwrap_or_default()),
        },
        Column { title: "TERM", shown: Shown::Wide, cell: |tenure, _| count(tenure.term) },
        Column { title: "PROCEDURE", shown: Shown::Wide, cell: |tenure, _| count(tenure.procedure_id) },
        Column { title: "WHY", shown: Shown::Always, cell: |tenure, _| cell(&tenure.why) },
    ];
}

/// The tenures that these events tell of, the first one first.
pub fn tenures(region: u64, events: &[Event]) -> Vec<Tenure> {
    let mut tenures: Vec<Tenure> = Vec::new();
    for event in events.iter().filter(|event| event.region_id == region) {
        let names_holder = match event.kind.as_str() {
            "region_created"
            | "region_failed_over"
            | "region_migrated"
            | "region_epoch_raised"
            | "region_loss_accepted"
            | "region_recovered"
            | "region_held"
            | "take_over_undone"
            | "region_split"
            | "region_merged" => true,
            "region_dropped" => false,
            _ => continue,
        };
        if tenures.is_empty() && event.kind != "region_created" {
            tenures.extend(before(region, event));
        }
        if let Some(last) = tenures.last_mut().filter(|last| last.until == Moment(0)) {
            last.until = Moment(event.at_ms);
        }
        if names_holder {
            tenures.push(Tenure {
                region_id: region,
                node_id: event.node_id,
                epoch: unless_zero(event.epoch),
                from: Moment(event.at_ms),
                until: Moment(0),
                began_with: Some(event.kind.clone()),
                term: Some(event.term),
                procedure_id: unless_zero(event.procedure_id),
                why: event.why.clone(),
            });
        }
    }
    tenures
}

/// Who held it before the first change that the history has.
fn before(region: u64, event: &Event) -> Option<Tenure> {
    let node_id = unless_zero(event.from_node_id).or(unless_zero(event.node_id))?;
    Some(Tenure {
        region_id: region,
        node_id,
        epoch: None,
        from: Moment(0),
        until: Moment(0),
        began_with: None,
        term: None,
        procedure_id: None,
        why: String::new(),
    })
}

/// Who held it at this time; else why nobody did.
pub fn at(tenures: &[Tenure], at_ms: u64) -> Result<Tenure, String> {
    let last = tenures.iter().rev().find(|tenure| tenure.from.0 <= at_ms);
    match last {
        Some(tenure) if tenure.until == Moment(0) || at_ms < tenure.until.0 => Ok(tenure.clone()),
        Some(tenure) => Err(format!("it was dropped at {}", tenure.until.clock())),
        None => Err(match tenures.first() {
            Some(first) => format!("it was created at {}", first.from.clock()),
            None => "nothing is known of it".to_owned(),
        }),
    }
}

/// The only tenure of a region that the history does not name: it is where it was before the history begins.
pub fn unchanged(now: &ExplainRegionResponse) -> Tenure {
    Tenure {
        region_id: now.region_id,
        node_id: now.node_id,
        epoch: unless_zero(now.epoch),
        from: Moment(0),
        until: Moment(0),
        began_with: None,
        term: None,
        procedure_id: None,
        why: String::new(),
    }
}
