//! The row for an event, and a cursor that follows the event log without gaps or duplicates.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::Event;
use serde::Serialize;

use super::node::name_cell;
use super::table::{Column, Row, Visibility};
use super::text::{Timestamp, cell, format_count, non_empty, unless_zero};

/// Maximum number of ids by which an event may appear out of order. A leader commits sequentially, and this
/// is thousands of times the largest gap observed.
const MAX_REORDER_IDS: u64 = 1_000;

/// Maximum delay with which an event may appear out of order. A transaction without a response is retried,
/// and a leader that cannot commit within this time has lost leadership.
pub const MAX_REORDER_DELAY: Duration = Duration::from_secs(15);

/// One entry of the event log.
#[derive(Serialize)]
pub struct EventRow {
    /// Id of the event. Ids increase over time. Events that were stored in one transaction share an id.
    id: u64,
    /// Term of the leader that recorded the event.
    term: u64,
    /// Time of the event, by the clock of the leader that recorded it.
    at: Timestamp,
    /// The kind of event, such as `node_lost`. See docs/reference/events.md.
    kind: String,
    /// The namespace of the datanode ids in the other fields, usually 0.
    cluster_id: u64,
    /// Id of the region that the event concerns, if any.
    region_id: Option<u64>,
    /// Id of the datanode that the event concerns, if any. For a move, the region's new datanode.
    node_id: Option<u64>,
    /// For a move, the id of the region's previous datanode.
    from_node_id: Option<u64>,
    /// The region's epoch after the event, if the event has one.
    epoch: Option<u64>,
    /// Id of the migration or drain that the event belongs to, if any.
    procedure_id: Option<u64>,
    /// The reason for the event, in words.
    why: String,
    /// Id of the event that caused this one, if any.
    cause_id: Option<u64>,
    /// The user who asked for the change, or `metasrv` for an automatic decision. Null if an older version
    /// recorded the event.
    actor: Option<String>,
    /// Whether `actor` is authenticated: the name comes from a certificate, or is `metasrv` itself.
    actor_verified: bool,
    /// `console` if the change was made in the web console, otherwise null.
    via: Option<String>,
    /// The keyspace and host of the sidecar `node_id`, as in `rooms@web-1`. Absent for other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_name: Option<String>,
    /// The keyspace and host of the sidecar `from_node_id`, as in `rooms@web-1`. Absent for other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    from_node_name: Option<String>,
}

impl Row for EventRow {
    const EMPTY_MESSAGE: &'static str = "no events";
    const COLUMNS: &'static [Column<EventRow>] = &[
        Column { title: "AT", visibility: Visibility::Always, cell: |event, _| event.at.format_exact() },
        Column { title: "WHAT", visibility: Visibility::Always, cell: |event, _| cell(&event.kind) },
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |event, _| format_count(event.region_id),
        },
        Column {
            title: "NODE",
            visibility: Visibility::Always,
            cell: |event, _| format_count(event.node_id),
        },
        Column {
            title: "FROM",
            visibility: Visibility::Always,
            cell: |event, _| format_count(event.from_node_id),
        },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |event, _| format_count(event.epoch) },
        Column { title: "TERM", visibility: Visibility::Wide, cell: |event, _| event.term.to_string() },
        Column {
            title: "PROCEDURE",
            visibility: Visibility::Wide,
            cell: |event, _| format_count(event.procedure_id),
        },
        Column {
            title: "CLUSTER",
            visibility: Visibility::Wide,
            cell: |event, _| event.cluster_id.to_string(),
        },
        Column { title: "ID", visibility: Visibility::Wide, cell: |event, _| event.id.to_string() },
        Column { title: "WHY", visibility: Visibility::Always, cell: |event, _| cell(&event.why) },
        Column {
            title: "BY",
            visibility: Visibility::Always,
            cell: |event, _| cell(event.actor.as_deref().unwrap_or_default()),
        },
        Column {
            title: "CAUSE",
            visibility: Visibility::Wide,
            cell: |event, _| format_count(event.cause_id),
        },
        Column {
            title: "SIDECAR",
            visibility: Visibility::IfSet,
            cell: |row, _| name_cell(&row.node_name, row.node_id),
        },
        Column {
            title: "FROM SIDECAR",
            visibility: Visibility::IfSet,
            cell: |row, _| name_cell(&row.from_node_name, row.from_node_id),
        },
    ];
}

impl From<Event> for EventRow {
    fn from(event: Event) -> EventRow {
        EventRow {
            id: event.id,
            term: event.term,
            at: Timestamp(event.at_ms),
            kind: event.kind,
            cluster_id: event.cluster_id,
            region_id: unless_zero(event.region_id),
            node_id: unless_zero(event.node_id),
            from_node_id: unless_zero(event.from_node_id),
            epoch: unless_zero(event.epoch),
            procedure_id: unless_zero(event.procedure_id),
            why: event.why,
            cause_id: unless_zero(event.cause_id),
            actor: Some(event.actor).filter(|actor| !actor.is_empty()),
            actor_verified: event.actor_verified,
            via: Some(event.via).filter(|via| !via.is_empty()),
            node_name: non_empty(event.node_name),
            from_node_name: non_empty(event.from_node_name),
        }
    }
}

impl EventRow {
    /// Formats the event as one self-describing line. Streamed events cannot be aligned in columns.
    pub fn line(&self) -> String {
        let mut line = format!("{}  {}", self.at.format_exact(), cell(&self.kind));
        let parts = [
            ("region", self.region_id),
            ("from datanode", self.from_node_id),
            ("datanode", self.node_id),
            ("epoch", self.epoch),
            ("procedure", self.procedure_id),
        ];
        for (name, value) in parts {
            if let Some(value) = value {
                line.push_str(&format!("  {name} {value}"));
            }
        }
        if let Some(actor) = &self.actor {
            line.push_str(&format!("  by {}", cell(actor)));
        }
        if !self.why.is_empty() {
            line.push_str(&format!("  ({})", cell(&self.why)));
        }
        for (label, name, id) in [
            ("from sidecar", &self.from_node_name, self.from_node_id),
            ("sidecar", &self.node_name, self.node_id),
        ] {
            line.extend(name.is_some().then(|| format!("  {label} {}", name_cell(name, id))));
        }
        line.push('\n');
        line
    }
}

/// Tracks which events a reader of the event log has received, allowing for events that appear out of order.
#[derive(Default)]
pub struct EventCursor {
    /// The received ids above `after`, with the time at which each was received.
    ids: BTreeMap<u64, BootTime>,
    after: u64,
}

impl EventCursor {
    /// Creates a cursor from the latest events. Anything older than `events` counts as already received.
    pub fn from_latest(events: &[Event], now: BootTime) -> EventCursor {
        let mut seen = EventCursor {
            after: events.first().map_or(0, |first| first.id.saturating_sub(1)),
            ..EventCursor::default()
        };
        seen.take_new(events.to_vec(), now);
        seen
    }

    /// Returns the id after which to request events. The minimum is 1, because 0 would request the latest
    /// events.
    pub fn after(&self) -> u64 {
        self.after.max(1)
    }

    /// Records `events` and returns those not received before. Events of one transaction share an id and
    /// arrive together.
    pub fn take_new(&mut self, events: Vec<Event>, now: BootTime) -> Vec<Event> {
        let new: Vec<Event> = events
            .into_iter()
            .filter(|event| event.id > self.after && !self.ids.contains_key(&event.id))
            .collect();
        for event in &new {
            self.ids.entry(event.id).or_insert(now);
        }
        let settled =
            self.ids.iter().filter(|(_, shown)| now.since(**shown) >= MAX_REORDER_DELAY).map(|(id, _)| *id);
        let far = self.ids.keys().next_back().map(|last| last.saturating_sub(MAX_REORDER_IDS));
        self.after = settled.chain(far).fold(self.after, u64::max);
        self.ids = self.ids.split_off(&self.after.saturating_add(1));
        new
    }
}

/// Returns whether `actor` caused the event. `ops1` also matches `ops1@HOST` for any host.
pub fn is_caused_by(event: &Event, actor: &str) -> bool {
    event.actor == actor || event.actor.split('@').next() == Some(actor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: u64) -> Event {
        Event { id, ..Event::default() }
    }

    /// Checks with overlapping responses that each event is returned once, even if it arrives after a higher
    /// id.
    #[test]
    fn an_event_is_shown_once_and_a_late_one_too() {
        let mut seen = EventCursor::default();
        assert_eq!(seen.after(), 1);
        let ids = |events: Vec<Event>| events.into_iter().map(|event| event.id).collect::<Vec<_>>();
        let (term, now) = (2 << 32, BootTime::from_millis(1_000));
        assert_eq!(
            ids(seen.take_new(vec![event(term), event(term + 2), event(term + 2)], now)),
            [term, term + 2, term + 2]
        );
        assert_eq!(ids(seen.take_new(vec![event(term + 1), event(term + 2)], now)), [term + 1]);
        assert!(seen.after() < term, "late ones are asked for");
        let far = term + 5_000;
        assert_eq!(ids(seen.take_new(vec![event(far)], now)), [far]);
        assert_eq!(
            (seen.after(), seen.ids.len()),
            (far - MAX_REORDER_IDS, 1),
            "what is remembered is bounded"
        );
        assert_eq!(ids(seen.take_new(vec![event(far), event(far - 1)], now)), [far - 1]);
    }

    /// Checks that the cursor advances past old events in an idle cluster, so that they are not requested
    /// again.
    #[test]
    fn what_was_seen_some_seconds_ago_is_not_asked_for_again() {
        let term = 2 << 32;
        let mut seen = EventCursor::default();
        let begin = BootTime::from_millis(1_000);
        assert_eq!(seen.take_new(vec![event(term), event(term + 1)], begin).len(), 2);
        assert_eq!(seen.take_new(vec![event(term + 3)], begin + MAX_REORDER_DELAY / 2).len(), 1);
        assert!(
            seen.take_new(vec![event(term), event(term + 1), event(term + 3)], begin + MAX_REORDER_DELAY)
                .is_empty()
        );
        assert_eq!(seen.after(), term + 1, "what came later may still be overtaken");
        assert_eq!(
            seen.take_new(vec![event(term + 2)], begin + MAX_REORDER_DELAY).len(),
            1,
            "as by this one"
        );
        assert!(seen.take_new(Vec::new(), begin + MAX_REORDER_DELAY * 2).is_empty());
        assert_eq!((seen.after(), seen.ids.len()), (term + 3, 0));
    }

    #[test]
    fn what_was_there_before_is_not_new() {
        let now = BootTime::from_millis(1_000);
        let mut seen = EventCursor::from_latest(&[event(500), event(501)], now);
        assert!(seen.take_new(vec![event(3), event(499), event(500), event(501)], now).is_empty());
        assert_eq!(seen.take_new(vec![event(502)], now).len(), 1);
        let mut nothing = EventCursor::from_latest(&[], now);
        assert_eq!((nothing.after(), nothing.take_new(vec![event(2)], now).len()), (1, 1));
    }
}
