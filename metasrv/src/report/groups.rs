//! Events grouped by their cause: a lost datanode is one line, however many regions it had.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::actor::METASRV;
use crate::words::{counted, lasting, listed};
use metasrv_proto::admin::Event;
use serde::Serialize;

use super::text::{Moment, cell};

/// Events of one sort that name no cause belong together where they follow each other so closely.
const CLOSE_MS: u64 = 10_000;

/// What the events of a line have in common.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key<'a> {
    /// A transaction or a procedure, by its id.
    Id(u64),
    /// The loss of a datanode, by the event's id and the datanode's.
    Loss(u64, u64),
    /// The end, or else the return, of a datanode of a cluster.
    Node(bool, u64, u64),
    /// Kind, actor and reason.
    Sort(&'a str, &'a str, &'a str),
}

/// All events of one cause. The names of its fields are a contract.
#[derive(Serialize)]
pub struct GroupRow {
    /// Of the event that the others follow from, like the time and the kind.
    id: u64,
    at: Moment,
    kind: String,
    /// What happened, in a few words.
    pub what: String,
    actor: String,
    via: Option<String>,
    /// Why, and what came of it.
    pub why: String,
    regions: usize,
    events: usize,
}

/// When, what, by whom and why, of each group that has a wanted event.
pub fn lines(events: &[Event], is_wanted: impl Fn(&Event) -> bool) -> Vec<Vec<String>> {
    let groups = grouped(events).into_iter().filter(|group| group.iter().any(|event| is_wanted(event)));
    let line = |row: GroupRow| {
        vec![row.at.local(), cell(&row.what), format!("by {}", cell(&row.actor)), cell(&row.why)]
    };
    groups.filter_map(|group| row(&group)).map(line).collect()
}

/// The groups, in the order of their first events.
pub fn grouped<E: Borrow<Event>>(events: &[E]) -> Vec<Vec<&E>> {
    let (mut groups, mut places): (Vec<Vec<&E>>, HashMap<Key<'_>, usize>) = Default::default();
    for held in events {
        let event: &Event = held.borrow();
        let ended = |node| Key::Node(true, event.cluster_id, node);
        let returned = Key::Node(false, event.cluster_id, event.node_id);
        let sort = Key::Sort(&event.kind, &event.actor, &event.why);
        let keys = match event.kind.as_str() {
            "node_lost" => vec![Key::Loss(event.id, event.node_id), ended(event.node_id)],
            "process_ended" => vec![ended(event.node_id)],
            "region_failed_over" | "regions_writable" => {
                vec![Key::Loss(event.cause_id, event.from_node_id), ended(event.from_node_id)]
            }
            "migration_begun" if event.cause_id == 0 => vec![Key::Id(event.procedure_id), sort],
            // A datanode that is told to end asks for its own drain.
            "drain_begun" if event.actor == METASRV => {
                vec![Key::Id(event.procedure_id), ended(event.node_id)]
            }
            "cancel_requested" => Vec::new(),
            _ if event.procedure_id != 0 => vec![Key::Id(event.procedure_id), Key::Id(event.cause_id)],
            "node_returned" | "region_epoch_raised" => vec![returned],
            "node_joined" => vec![Key::Sort(&event.kind, "", "")],
            "region_open_failed" | "region_recovered" | "node_refused" | "node_forgotten" => vec![sort],
            "region_created" | "region_dropped" => vec![Key::Id(event.id), sort],
            "region_split" | "region_merged" | "take_over_undone" | "node_cordoned" => {
                vec![Key::Id(event.id)]
            }
            _ => Vec::new(),
        };
        let keys = || keys.iter().copied().filter(|key| !matches!(key, Key::Id(0) | Key::Loss(0, _)));
        let found = keys().find_map(|key| {
            let place = *places.get(&key)?;
            let is_close = event.at_ms.abs_diff(E::borrow(groups.get(place)?.last()?).at_ms) <= CLOSE_MS;
            // Opening a region can take any time.
            let may_be_late = event.kind == "regions_writable";
            (is_close || may_be_late || matches!(key, Key::Id(_) | Key::Loss(..))).then_some(place)
        });
        let place = found.unwrap_or(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.push(held),
            None => groups.push(vec![held]),
        }
        places.extend(keys().map(|key| (key, place)));
        if event.kind == "node_returned" {
            places.remove(&ended(event.node_id));
            places.remove(&returned);
        }
    }
    groups
}

/// What is said of a group. `None`: it is empty.
pub fn row(group: &[&Event]) -> Option<GroupRow> {
    let of = |kinds: &[&str]| -> Vec<&Event> {
        group.iter().copied().filter(|it| kinds.contains(&it.kind.as_str())).collect()
    };
    let head = *of(&["node_lost", "drain_begun", "node_returned"]).first().or(group.first())?;
    let alike = of(&[&head.kind]);
    let (nodes, regions) =
        (named("datanode", &alike, |it| it.node_id), named("region", &alike, |it| it.region_id));
    let (moved, undone) = (of(&["region_failed_over", "region_migrated"]), of(&["migration_undone"]));
    let mut why = head.why.as_str();
    let what = match (head.kind.as_str(), head.kind.replace('_', " ")) {
        ("leader_changed", _) => {
            let who;
            (who, why) = why.split_once(": ").unwrap_or((why, ""));
            who.to_owned()
        }
        ("node_joined", _) if alike.len() > 1 => {
            why = "started for the first time";
            format!("{nodes} joined")
        }
        ("drain_begun", _) if head.actor == METASRV => format!("{nodes} stopped in order"),
        ("drain_begun", _) if !of(&["drain_done"]).is_empty() => format!("{nodes} drained"),
        ("drain_begun", _) if !of(&["drain_cancelled"]).is_empty() => format!("drain of {nodes} cancelled"),
        ("drain_begun", _) => format!("{nodes} is being drained"),
        ("migration_begun", _) => format!("move of {regions}"),
        ("take_over_undone", _) => format!("split or merge of {regions} undone"),
        ("region_open_failed", _) => format!("{nodes} cannot open {regions}"),
        (_, kind) => match kind.split_once(' ') {
            Some(("node" | "process", done)) => format!("{nodes} {done}"),
            Some(("region", done)) => format!("{regions} {done}"),
            Some(("failover", done)) => format!("failovers {done}"),
            _ if head.node_id != 0 => format!("{nodes}: {kind}"),
            _ => kind,
        },
    };
    let mut details =
        vec![if why.is_empty() { "no reason given" } else { why.trim_end_matches([':', ' ']) }.to_owned()];
    if !moved.is_empty() {
        let to = named("datanode", &moved, |it| it.node_id);
        let took = match writable_at_ms(group) {
            Some(at_ms) => format!("in {}", lasting(Duration::from_millis(at_ms.saturating_sub(head.at_ms)))),
            None => "(not confirmed writable)".to_owned(),
        };
        details.push(format!("{} moved to {to} {took}", counted(moved.len(), "region")));
    }
    details
        .extend(undone.last().map(|last| format!("{} undone: {}", counted(undone.len(), "move"), last.why)));
    let actor = if head.actor.is_empty() { "unknown" } else { &head.actor };
    let touched: BTreeSet<u64> = group.iter().map(|it| it.region_id).filter(|id| *id != 0).collect();
    Some(GroupRow {
        id: head.id,
        at: Moment(head.at_ms),
        kind: head.kind.clone(),
        what,
        actor: actor.to_owned(),
        via: Some(head.via.clone()).filter(|via| !via.is_empty()),
        why: details.join("; "),
        regions: touched.len(),
        events: group.len(),
    })
}

/// Returns the time at which all moved regions of a group were writable. `None`: the events do not show that.
fn writable_at_ms(group: &[&Event]) -> Option<u64> {
    let (mut migrating, mut failing_over, mut at_ms) = (BTreeSet::new(), false, None);
    for event in group {
        match event.kind.as_str() {
            "region_migrated" => {
                migrating.insert(event.procedure_id);
            }
            "migration_done" if event.why.is_empty() => {
                migrating.remove(&event.procedure_id);
                at_ms = Some(event.at_ms);
            }
            "region_failed_over" => failing_over = true,
            "regions_writable" => (failing_over, at_ms) = (false, Some(event.at_ms)),
            _ => {}
        }
    }
    at_ms.filter(|_| migrating.is_empty() && !failing_over)
}

/// `region 7`, `regions 1, 2 and 3`, `222 regions`.
fn named(noun: &str, events: &[&Event], id: fn(&Event) -> u64) -> String {
    let ids: BTreeSet<u64> = events.iter().map(|event| id(event)).collect();
    match ids.len() {
        1 => format!("{noun} {}", listed(ids)),
        2..=3 => format!("{noun}s {}", listed(ids)),
        many => counted(many, noun),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two datanodes are lost in one transaction, and their regions move an hour later, mixed.
    #[test]
    fn a_loss_is_one_line_however_late_its_regions_move() {
        let lost = |node_id| Event {
            id: 5,
            kind: "node_lost".into(),
            node_id,
            why: "silent".into(),
            ..Event::default()
        };
        let moved = |region_id: u64| Event {
            id: 9 + region_id / 126,
            at_ms: 3_600_000,
            kind: "region_failed_over".into(),
            cause_id: 5,
            region_id,
            from_node_id: 1 + region_id % 2,
            node_id: 10 + region_id % 16,
            ..Event::default()
        };
        let writable =
            |node: u64| Event { kind: "regions_writable".into(), region_id: 0, ..moved(node + 445) };
        let mut events: Vec<Event> = [lost(1), lost(2)].into_iter().chain((1..=444).map(moved)).collect();
        events.extend([1, 2].map(writable));
        let said: Vec<String> =
            lines(&events, |_| true).iter().map(|line| format!("{}: {}", line[1], line[3])).collect();
        assert_eq!(
            said,
            [1, 2].map(|node| format!(
                "datanode {node} lost: silent; 222 regions moved to 8 datanodes in 1h 0m"
            ))
        );
        assert_eq!(lines(&events, |event| event.region_id == 7).len(), 1);
    }

    #[test]
    fn a_move_is_timed_until_its_regions_are_writable() {
        let failover = ["process_ended", "region_failed_over", "regions_writable"];
        let migration = ["migration_begun", "region_migrated", "migration_done"];
        for (kinds, procedure_id) in [(failover, 0), (migration, 9)] {
            let event = |(kind, (at_ms, node_id)): (&str, (u64, u64))| Event {
                kind: kind.into(),
                at_ms,
                node_id,
                from_node_id: 1,
                procedure_id,
                ..Event::default()
            };
            let events: Vec<Event> =
                kinds.into_iter().zip([(0, 1), (10, 2), (20_000, 2)]).map(event).collect();
            let summary = |events: &[Event]| lines(events, |_| true).remove(0).remove(3);
            assert!(summary(&events[..2]).ends_with("moved to datanode 2 (not confirmed writable)"));
            assert!(summary(&events).ends_with("moved to datanode 2 in 20.0 s"), "{}", summary(&events));
        }
    }
}
