//! Reconstructs from the event log which datanode held a region, and when.

use metasrv_base::event_kind::EventKind;
use metasrv_proto::admin::{Event, ExplainRegionResponse};
use serde::Serialize;

use super::table::{Column, Row, Visibility};
use super::text::{Timestamp, cell, format_count, unless_zero};

/// A period during which one datanode held a region.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Tenure {
    /// Id of the region.
    region_id: u64,
    /// Id of the datanode that held the region.
    pub node_id: u64,
    /// The region's epoch while this datanode held it. Null if unknown.
    pub epoch: Option<u64>,
    /// Time at which the datanode got the region. Null if that was before the oldest retained event.
    pub from: Timestamp,
    /// Time at which the datanode stopped holding the region. Null if the datanode still holds the region.
    pub until: Timestamp,
    /// Kind of the event that assigned the region to this datanode, such as `region_failed_over`. Null if the
    /// event log no longer has that event.
    began_with: Option<String>,
    /// Term of the leader that recorded the event in `began_with`. Null if unknown.
    term: Option<u64>,
    /// Id of the migration that moved the region to this datanode, if any.
    procedure_id: Option<u64>,
    /// The reason why the datanode got the region, in words.
    why: String,
}

impl Row for Tenure {
    const COLUMNS: &'static [Column<Tenure>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Wide,
            cell: |tenure, _| tenure.region_id.to_string(),
        },
        Column {
            title: "NODE",
            visibility: Visibility::Always,
            cell: |tenure, _| tenure.node_id.to_string(),
        },
        Column {
            title: "EPOCH",
            visibility: Visibility::Always,
            cell: |tenure, _| format_count(tenure.epoch),
        },
        Column {
            title: "FROM",
            visibility: Visibility::Always,
            cell: |tenure, _| tenure.from.format_exact(),
        },
        Column {
            title: "UNTIL",
            visibility: Visibility::Always,
            cell: |tenure, _| tenure.until.format_exact(),
        },
        Column {
            title: "BEGAN WITH",
            visibility: Visibility::Always,
            cell: |tenure, _| cell(tenure.began_with.as_deref().unwrap_or_default()),
        },
        Column { title: "TERM", visibility: Visibility::Wide, cell: |tenure, _| format_count(tenure.term) },
        Column {
            title: "PROCEDURE",
            visibility: Visibility::Wide,
            cell: |tenure, _| format_count(tenure.procedure_id),
        },
        Column { title: "WHY", visibility: Visibility::Always, cell: |tenure, _| cell(&tenure.why) },
    ];
}

/// Returns the tenures of `region` that `events` record, oldest first.
pub fn tenures(region: u64, events: &[Event]) -> Vec<Tenure> {
    let mut tenures: Vec<Tenure> = Vec::new();
    for event in events.iter().filter(|event| event.region_id == region) {
        let kind = EventKind::from(event.kind.as_str());
        let names_holder = match kind {
            EventKind::RegionCreated
            | EventKind::RegionFailedOver
            | EventKind::RegionMigrated
            | EventKind::RegionEpochRaised
            | EventKind::RegionLossAccepted
            | EventKind::RegionRecovered
            | EventKind::RegionHeld
            | EventKind::TakeOverUndone
            | EventKind::RegionSplit
            | EventKind::RegionMerged => true,
            EventKind::RegionDropped => false,
            _ => continue,
        };
        if tenures.is_empty() && kind != EventKind::RegionCreated {
            tenures.extend(tenure_before(region, event));
        }
        if let Some(last) = tenures.last_mut().filter(|last| last.until == Timestamp(0)) {
            last.until = Timestamp(event.at_ms);
        }
        if names_holder {
            tenures.push(Tenure {
                region_id: region,
                node_id: event.node_id,
                epoch: unless_zero(event.epoch),
                from: Timestamp(event.at_ms),
                until: Timestamp(0),
                began_with: Some(event.kind.clone()),
                term: Some(event.term),
                procedure_id: unless_zero(event.procedure_id),
                why: event.why.clone(),
            });
        }
    }
    tenures
}

/// Returns the tenure that preceded `event`, the oldest retained change of the region.
fn tenure_before(region: u64, event: &Event) -> Option<Tenure> {
    let node_id = unless_zero(event.from_node_id).or(unless_zero(event.node_id))?;
    Some(Tenure {
        region_id: region,
        node_id,
        epoch: None,
        from: Timestamp(0),
        until: Timestamp(0),
        began_with: None,
        term: None,
        procedure_id: None,
        why: String::new(),
    })
}

/// Returns the tenure that covers `at_ms`, or the reason why no datanode held the region then.
pub fn tenure_at(tenures: &[Tenure], at_ms: u64) -> Result<Tenure, String> {
    let last = tenures.iter().rev().find(|tenure| tenure.from.0 <= at_ms);
    match last {
        Some(tenure) if tenure.until == Timestamp(0) || at_ms < tenure.until.0 => Ok(tenure.clone()),
        Some(tenure) => Err(format!("the region was dropped at {}", tenure.until.format_exact())),
        None => Err(match tenures.first() {
            Some(first) => format!("the region was created at {}", first.from.format_exact()),
            None => "the event log has no record of the region".to_owned(),
        }),
    }
}

/// Returns the only tenure of a region without events. Such a region has not moved since the oldest retained
/// event.
pub fn current_tenure(now: &ExplainRegionResponse) -> Tenure {
    Tenure {
        region_id: now.region_id,
        node_id: now.node_id,
        epoch: unless_zero(now.epoch),
        from: Timestamp(0),
        until: Timestamp(0),
        began_with: None,
        term: None,
        procedure_id: None,
        why: String::new(),
    }
}
