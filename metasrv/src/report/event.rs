//! One event of the history, and which events a reader that follows the history has not seen yet.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::Event;
use serde::Serialize;

use super::table::{Column, Row, Shown};
use super::text::{Moment, cell, count, unless_zero};

/// How many ids an event may be late by. A term's commits are made one after another; this is thousands of times what two of
/// them were seen to be apart.
const LATE: u64 = 1_000;

/// How long an event may be late by: a transaction whose answer does not come is sent again, and a leader that cannot commit
/// for so long does not lead any more.
pub const LATE_FOR: Duration = Duration::from_secs(15);

/// One decision.
#[derive(Serialize)]
pub struct EventRow {
    id: u64,
    term: u64,
    at: Moment,
    kind: String,
    cluster_id: u64,
    /// Null: it is about none.
    region_id: Option<u64>,
    node_id: Option<u64>,
    from_node_id: Option<u64>,
    epoch: Option<u64>,
    procedure_id: Option<u64>,
    why: String,
    /// The event that led to it.
    cause_id: Option<u64>,
    /// Null: an older version wrote it.
    actor: Option<String>,
    actor_verified: bool,
    /// `console`: somebody pressed a button. Null: it came another way.
    via: Option<String>,
}

impl Row for EventRow {
    const NONE: &'static str = "no events";
    const COLUMNS: &'static [Column<EventRow>] = &[
        Column { title: "AT", shown: Shown::Always, cell: |event, _| event.at.clock() },
        Column { title: "WHAT", shown: Shown::Always, cell: |event, _| cell(&event.kind) },
        Column { title: "REGION", shown: Shown::Always, cell: |event, _| count(event.region_id) },
        Column { title: "NODE", shown: Shown::Always, cell: |event, _| count(event.node_id) },
        Column { title: "FROM", shown: Shown::Always, cell: |event, _| count(event.from_node_id) },
        Column { title: "EPOCH", shown: Shown::Always, cell: |event, _| count(event.epoch) },
        Column { title: "TERM", shown: Shown::Wide, cell: |event, _| event.term.to_string() },
        Column { title: "PROCEDURE", shown: Shown::Wide, cell: |event, _| count(event.procedure_id) },
        Column { title: "CLUSTER", shown: Shown::Wide, cell: |event, _| event.cluster_id.to_string() },
        Column { title: "ID", shown: Shown::Wide, cell: |event, _| event.id.to_string() },
        Column { title: "WHY", shown: Shown::Always, cell: |event, _| cell(&event.why) },
        Column {
            title: "BY",
            shown: Shown::Always,
            cell: |event, _| cell(event.actor.as_deref().unwrap_or_default()),
        },
        Column { title: "CAUSE", shown: Shown::Wide, cell: |event, _| count(event.cause_id) },
    ];
}

impl From<Event> for EventRow {
    fn from(event: Event) -> EventRow {
        EventRow {
            id: event.id,
            term: event.term,
            at: Moment(event.at_ms),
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
        }
    }
}

impl EventRow {
    /// On a line of its own: while events come one by one, columns have no common width.
    pub fn line(&self) -> String {
        let mut line = format!("{}  {}", self.at.clock(), cell(&self.kind));
        let parts = [
            ("region", self.region_id),
            ("from node", self.from_node_id),
            ("node", self.node_id),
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
        line.push('\n');
        line
    }
}

/// What was shown.
#[derive(Default)]
pub struct Seen {
    /// All ids above the one to ask after, and when each was shown.
    ids: BTreeMap<u64, BootTime>,
    after: u64,
}

impl Seen {
    /// With the latest events. What is older than they is not new, whatever its id.
    pub fn begin(events: &[Event], now: BootTime) -> Seen {
        let mut seen =
            Seen { after: events.first().map_or(0, |first| first.id.saturating_sub(1)), ..Seen::default() };
        seen.take(events.to_vec(), now);
        seen
    }

    /// From which id on to ask. 1 where nothing was seen: 0 would ask for the latest ones.
    pub fn after(&self) -> u64 {
        self.after.max(1)
    }

    /// Those of them that were not shown yet. Several events of one transaction have the same id and come together.
    pub fn take(&mut self, events: Vec<Event>, now: BootTime) -> Vec<Event> {
        let new: Vec<Event> = events
            .into_iter()
            .filter(|event| event.id > self.after && !self.ids.contains_key(&event.id))
            .collect();
        for event in &new {
            self.ids.entry(event.id).or_insert(now);
        }
        let settled = self.ids.iter().filter(|(_, shown)| now.since(**shown) >= LATE_FOR).map(|(id, _)| *id);
        let far = self.ids.keys().next_back().map(|last| last.saturating_sub(LATE));
        self.after = settled.chain(far).fold(self.after, u64::max);
        self.ids = self.ids.split_off(&self.after.saturating_add(1));
        new
    }
}

/// Whether this actor did it. `ops1` is `ops1@` any host, too.
pub fn is_by(event: &Event, actor: &str) -> bool {
    event.actor == actor || event.actor.split('@').next() == Some(actor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: u64) -> Event {
        Event { id, ..Event::default() }
    }

    /// Goal: each event is shown once, also one that is seen after one with a higher id. Method: answers that overlap.
    #[test]
    fn an_event_is_shown_once_and_a_late_one_too() {
        let mut seen = Seen::default();
        assert_eq!(seen.after(), 1);
        let ids = |events: Vec<Event>| events.into_iter().map(|event| event.id).collect::<Vec<_>>();
        let (term, now) = (2 << 32, BootTime::from_millis(1_000));
        assert_eq!(
            ids(seen.take(vec![event(term), event(term + 2), event(term + 2)], now)),
            [term, term + 2, term + 2]
        );
        assert_eq!(ids(seen.take(vec![event(term + 1), event(term + 2)], now)), [term + 1]);
        assert!(seen.after() < term, "late ones are asked for");
        let far = term + 5_000;
        assert_eq!(ids(seen.take(vec![event(far)], now)), [far]);
        assert_eq!((seen.after(), seen.ids.len()), (far - LATE, 1), "what is remembered is bounded");
        assert_eq!(ids(seen.take(vec![event(far), event(far - 1)], now)), [far - 1]);
    }

    /// Goal: where nothing happens, nothing is asked for twice. Method: the same answer again and again, until it is old.
    #[test]
    fn what_was_seen_some_seconds_ago_is_not_asked_for_again() {
        let term = 2 << 32;
        let mut seen = Seen::default();
        let begin = BootTime::from_millis(1_000);
        assert_eq!(seen.take(vec![event(term), event(term + 1)], begin).len(), 2);
        assert_eq!(seen.take(vec![event(term + 3)], begin + LATE_FOR / 2).len(), 1);
        assert!(seen.take(vec![event(term), event(term + 1), event(term + 3)], begin + LATE_FOR).is_empty());
        assert_eq!(seen.after(), term + 1, "what came later may still be overtaken");
        assert_eq!(seen.take(vec![event(term + 2)], begin + LATE_FOR).len(), 1, "as by this one");
        assert!(seen.take(Vec::new(), begin + LATE_FOR * 2).is_empty());
        assert_eq!((seen.after(), seen.ids.len()), (term + 3, 0));
    }

    #[test]
    fn what_was_there_before_is_not_new() {
        let now = BootTime::from_millis(1_000);
        let mut seen = Seen::begin(&[event(500), event(501)], now);
        assert!(seen.take(vec![event(3), event(499), event(500), event(501)], now).is_empty());
        assert_eq!(seen.take(vec![event(502)], now).len(), 1);
        let mut nothing = Seen::begin(&[], now);
        assert_eq!((nothing.after(), nothing.take(vec![event(2)], now).len()), (1, 1));
    }
}
