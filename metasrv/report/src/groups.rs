//! Groups events by cause, so that a lost datanode is one line regardless of how many regions it held.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use metasrv_base::actor::METASRV;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, format_duration, format_list, short_name};
use metasrv_proto::admin::Event;
use serde::Serialize;

use super::text::{Timestamp, cell};

/// Maximum gap between similar events that are grouped although they name no common cause.
const MAX_GAP_MS: u64 = 10_000;

/// The beginnings of the reasons that the planner gives its moves. Moves by load are not listed, because each
/// has its own cause.
const PLANNER_RULES: [&str; 3] = ["by count: ", "by zones: ", "by capacity: "];

/// The property that the events of one group share.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum GroupKey<'a> {
    /// The id of a transaction or a procedure.
    Id(u64),
    /// The loss of a datanode: the id of the `node_lost` or `node_impaired` event, and the datanode's id.
    Loss(u64, u64),
    /// The exit (true) or return (false) of a datanode, with its cluster id and node id.
    Node(bool, u64, u64),
    /// The event's kind, actor and reason.
    Similar(&'a str, &'a str, &'a str),
    /// The sidecars of a keyspace that join, or that are forgotten. Any other event of theirs ends the group.
    Sidecars(&'a str),
}

/// A summary of all events with one cause. The JSON field names are stable.
#[derive(Serialize)]
pub struct GroupRow {
    /// Id of the event that caused the others. `at` and `kind` also describe that event.
    id: u64,
    at: Timestamp,
    kind: String,
    /// A short title for the group of events.
    pub what: String,
    actor: String,
    via: Option<String>,
    /// The reason for the events, followed by their outcome.
    pub why: String,
    regions: usize,
    events: usize,
}

/// Returns the time, title, actor and reason of each group that contains an event matching `is_wanted`.
pub fn group_lines(events: &[Event], is_wanted: impl Fn(&Event) -> bool) -> Vec<Vec<String>> {
    let groups = group_events(events).into_iter().filter(|group| group.iter().any(|event| is_wanted(event)));
    let line = |row: GroupRow| {
        vec![row.at.format_exact(), cell(&row.what), format!("by {}", cell(&row.actor)), cell(&row.why)]
    };
    groups.filter_map(|group| summarize_group(&group)).map(line).collect()
}

/// Groups events by cause. The groups are ordered by their first events.
pub fn group_events<E: Borrow<Event>>(events: &[E]) -> Vec<Vec<&E>> {
    let (mut groups, mut places): (Vec<Vec<&E>>, HashMap<GroupKey<'_>, usize>) = Default::default();
    // The id of the `node_impaired` event of each impaired datanode, by cluster id and node id.
    let mut impairments: HashMap<(u64, u64), u64> = HashMap::new();
    for held in events {
        let event: &Event = held.borrow();
        let ended = |node| GroupKey::Node(true, event.cluster_id, node);
        let returned = GroupKey::Node(false, event.cluster_id, event.node_id);
        let sort = GroupKey::Similar(&event.kind, &event.actor, &event.why);
        let kind = kind_of(event);
        track_impairment(&mut impairments, &kind, event);
        let keyspace = keyspace_of(event);
        if let Some(key) = keyspace.map(GroupKey::Sidecars) {
            let head = places.get(&key).and_then(|place| groups.get(*place)?.first());
            if head.is_some_and(|head| E::borrow(head).kind != event.kind) {
                places.remove(&key);
            }
        }
        let keys = match kind {
            EventKind::NodeImpaired => vec![GroupKey::Loss(event.id, event.node_id)],
            EventKind::NodeLost => vec![GroupKey::Loss(event.id, event.node_id), ended(event.node_id)],
            EventKind::ProcessEnded => vec![ended(event.node_id)],
            EventKind::RegionFailedOver | EventKind::RegionsWritable => {
                let impairment = impairments.get(&(event.cluster_id, event.from_node_id));
                let from = event.from_node_id;
                vec![
                    GroupKey::Loss(event.cause_id, from),
                    impairment.map_or(ended(from), |id| GroupKey::Loss(*id, from)),
                ]
            }
            EventKind::MigrationBegun if event.cause_id == 0 => {
                let rule = PLANNER_RULES.into_iter().find(|rule| event.why.starts_with(rule));
                let similar = rule.map_or(sort, |rule| GroupKey::Similar(&event.kind, &event.actor, rule));
                vec![GroupKey::Id(event.procedure_id), similar]
            }
            // A datanode that shuts down gracefully requests its own drain.
            EventKind::DrainBegun if event.actor == METASRV => {
                vec![GroupKey::Id(event.procedure_id), ended(event.node_id)]
            }
            EventKind::CancelRequested => Vec::new(),
            _ if event.procedure_id != 0 => {
                vec![GroupKey::Id(event.procedure_id), GroupKey::Id(event.cause_id)]
            }
            EventKind::NodeReturned | EventKind::RegionEpochRaised => vec![returned],
            EventKind::NodeJoined | EventKind::NodeForgotten if keyspace.is_some() => {
                vec![GroupKey::Sidecars(keyspace.unwrap_or_default())]
            }
            EventKind::NodeJoined | EventKind::StorageRewound => vec![GroupKey::Similar(&event.kind, "", "")],
            EventKind::RegionOpenFailed
            | EventKind::RegionRecovered
            | EventKind::NodeRefused
            | EventKind::NodeForgotten => vec![sort],
            EventKind::RegionCreated
            | EventKind::RegionDropped
            | EventKind::RegionUnpinned
            | EventKind::FollowersSet => {
                vec![GroupKey::Id(event.id), sort]
            }
            EventKind::RegionSplit
            | EventKind::RegionMerged
            | EventKind::TakeOverUndone
            | EventKind::NodeCordoned => {
                vec![GroupKey::Id(event.id)]
            }
            _ => Vec::new(),
        };
        let keys =
            || keys.iter().copied().filter(|key| !matches!(key, GroupKey::Id(0) | GroupKey::Loss(0, _)));
        let found = keys().find_map(|key| {
            let place = *places.get(&key)?;
            let is_close = event.at_ms.abs_diff(E::borrow(groups.get(place)?.last()?).at_ms) <= MAX_GAP_MS;
            // Opening a region can take arbitrarily long, so `regions_writable` joins its group after any
            // gap.
            let may_be_late = kind == EventKind::RegionsWritable;
            (is_close || may_be_late || matches!(key, GroupKey::Id(_) | GroupKey::Loss(..))).then_some(place)
        });
        let place = found.unwrap_or(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.push(held),
            None => groups.push(vec![held]),
        }
        places.extend(keys().map(|key| (key, place)));
        if kind == EventKind::NodeReturned {
            places.remove(&ended(event.node_id));
            places.remove(&returned);
        }
    }
    groups
}

/// Records the beginning or the end of a datanode's impairment. A new leader judges each datanode again.
fn track_impairment(impairments: &mut HashMap<(u64, u64), u64>, kind: &EventKind, event: &Event) {
    let node = (event.cluster_id, event.node_id);
    match kind {
        EventKind::NodeImpaired => {
            impairments.insert(node, event.id);
        }
        EventKind::NodeRecovered | EventKind::NodeLost | EventKind::ProcessEnded => {
            impairments.remove(&node);
        }
        EventKind::LeaderChanged => impairments.clear(),
        _ => {}
    }
}

/// Summarizes a group of events. Returns `None` if the group is empty.
pub fn summarize_group(group: &[&Event]) -> Option<GroupRow> {
    let causes =
        filter_by_kind(group, &[EventKind::NodeLost, EventKind::DrainBegun, EventKind::NodeReturned]);
    let head = *causes.first().or(group.first())?;
    let moved = filter_by_kind(group, &[EventKind::RegionFailedOver, EventKind::RegionMigrated]);
    let undone = filter_by_kind(group, &[EventKind::MigrationUndone]);
    let (what, why) = headline(head, group);
    let mut details =
        vec![if why.is_empty() { "no reason given" } else { why.trim_end_matches([':', ' ']) }.to_owned()];
    let exits = filter_by_kind(group, &[EventKind::ProcessEnded]);
    let is_lost_sidecar = kind_of(head) == EventKind::NodeLost && keyspace_of(head).is_some();
    details.extend(exits.first().filter(|_| is_lost_sidecar).map(|exit| exit.why.clone()));
    if !moved.is_empty() {
        let to = describe_nodes(&moved);
        let took = match writable_at_ms(group) {
            Some(at_ms) => {
                format!("in {}", format_duration(Duration::from_millis(at_ms.saturating_sub(head.at_ms))))
            }
            None => "(not confirmed writable)".to_owned(),
        };
        details.push(format!("{} moved to {to} {took}", format_count(moved.len(), "region")));
    }
    details.extend(
        undone.last().map(|last| format!("{} rolled back: {}", format_count(undone.len(), "move"), last.why)),
    );
    let actor = if head.actor.is_empty() { "unknown" } else { &head.actor };
    let touched: BTreeSet<u64> = group.iter().map(|it| it.region_id).filter(|id| *id != 0).collect();
    Some(GroupRow {
        id: head.id,
        at: Timestamp(head.at_ms),
        kind: head.kind.clone(),
        what,
        actor: actor.to_owned(),
        via: Some(head.via.clone()).filter(|via| !via.is_empty()),
        why: details.join("; "),
        regions: touched.len(),
        events: group.len(),
    })
}

/// Returns the title and the reason of a group whose other events follow from `head`.
fn headline<'a>(head: &'a Event, group: &[&Event]) -> (String, &'a str) {
    let alike = filter_by_kind(group, &[kind_of(head)]);
    let (nodes, regions) = (describe_nodes(&alike), describe_ids("region", &alike, |it| it.region_id));
    let has = |kind: EventKind| group.iter().any(|event| kind_of(event) == kind);
    let mut why = head.why.as_str();
    let what = match kind_of(head) {
        EventKind::LeaderChanged => {
            let who;
            (who, why) = why.split_once(": ").unwrap_or((why, ""));
            who.to_owned()
        }
        EventKind::NodeJoined if alike.len() > 1 => {
            why = "started for the first time";
            format!("{nodes} joined")
        }
        EventKind::DrainBegun if head.actor == METASRV => format!("{nodes} shut down gracefully"),
        EventKind::DrainBegun if has(EventKind::DrainDone) => format!("{nodes} drained"),
        EventKind::DrainBegun if has(EventKind::DrainCancelled) => format!("drain of {nodes} cancelled"),
        EventKind::DrainBegun => format!("{nodes} is being drained"),
        EventKind::MigrationBegun => format!("move of {regions}"),
        EventKind::TakeOverUndone => format!("split or merge of {regions} rolled back"),
        EventKind::RegionOpenFailed => format!("{nodes} cannot open {regions}"),
        EventKind::NodeImpaired => format!("{nodes} is impaired"),
        EventKind::NodeRecovered => format!("{nodes} recovered"),
        EventKind::WritesStuck => format!("writes on {nodes} are stuck"),
        EventKind::PortUnreachable => format!("port of {nodes} is unreachable"),
        EventKind::StorageDown => "a storage is down".to_owned(),
        EventKind::StorageRecovered => "a storage recovered".to_owned(),
        EventKind::StorageRewound => format!("storage of {nodes} lost commits"),
        EventKind::RegionHotKey => format!("hot key in {regions}"),
        EventKind::ProcessEnded => format!("{nodes} exited"),
        EventKind::RecoveryStarted => "recovery from the storage started".to_owned(),
        EventKind::RecoveryFinished => "recovery from the storage finished".to_owned(),
        EventKind::FencingOn => "storage fences".to_owned(),
        EventKind::FencingOff => "storage uses leases".to_owned(),
        EventKind::FailoverResumed
            if why.strip_prefix("for ").is_some_and(|rest| rest.starts_with(char::is_numeric)) =>
        {
            "failover brake overridden".to_owned()
        }
        // The brake or maintenance mode may still hold failovers.
        EventKind::FailoverResumed => "failover pause lifted".to_owned(),
        EventKind::BalanceChanged => {
            let mode;
            (mode, why) = why.split_once([':', ' ', ',']).unwrap_or((why, ""));
            why = why.trim_start();
            format!("balancing: {mode}")
        }
        // No wildcard, so that the author of a new kind has to choose its title.
        EventKind::RegionCreated
        | EventKind::RegionDropped
        | EventKind::RegionSplit
        | EventKind::RegionMerged
        | EventKind::RegionRecovered
        | EventKind::RegionHeld
        | EventKind::RegionQuarantined
        | EventKind::RegionRetried
        | EventKind::RegionFailedOver
        | EventKind::RegionsWritable
        | EventKind::RegionEpochRaised
        | EventKind::RegionLossAccepted
        | EventKind::RegionUnpinned
        | EventKind::FollowersSet
        | EventKind::KeyspaceCreated
        | EventKind::KeyspaceChanged
        | EventKind::KeyspaceDropped
        | EventKind::RegionMigrated
        | EventKind::MigrationDone
        | EventKind::MigrationUndone
        | EventKind::DrainDone
        | EventKind::DrainCancelled
        | EventKind::NodeJoined
        | EventKind::NodeLost
        | EventKind::NodeReturned
        | EventKind::NodeRefused
        | EventKind::DuplicateNodeId
        | EventKind::NodeCordoned
        | EventKind::NodeUncordoned
        | EventKind::NodeDecommissioned
        | EventKind::NodeForgotten
        | EventKind::RestartAnnounced
        | EventKind::RestartWithdrawn
        | EventKind::RestartOver
        | EventKind::TransferRequested
        | EventKind::CancelRequested
        | EventKind::FailoverPaused
        | EventKind::MaintenanceOn
        | EventKind::MaintenanceOff
        | EventKind::BrakeEngaged
        | EventKind::BrakeReleased
        | EventKind::StoreRestored
        | EventKind::RestoreConfirmed
        | EventKind::Unreadable
        | EventKind::Other(_) => title_from_name(head, &nodes, &regions),
    };
    (what, why)
}

/// Builds a title from the words of the event's kind. This also works for kinds added by newer versions.
fn title_from_name(event: &Event, nodes: &str, regions: &str) -> String {
    let words = event.kind.replace('_', " ");
    match words.split_once(' ') {
        Some(("node", done)) => format!("{nodes} {done}"),
        Some(("region", done)) => format!("{regions} {done}"),
        Some(("failover", done)) => format!("failovers {done}"),
        _ if event.node_id != 0 => format!("{nodes}: {words}"),
        _ => words,
    }
}

fn kind_of(event: &Event) -> EventKind {
    EventKind::from(event.kind.as_str())
}

/// Returns the keyspace of an event's datanode, if that is a sidecar.
fn keyspace_of(event: &Event) -> Option<&str> {
    Some(event.node_name.split_once('@')?.0)
}

fn filter_by_kind<'a>(group: &[&'a Event], kinds: &[EventKind]) -> Vec<&'a Event> {
    group.iter().copied().filter(|event| kinds.contains(&kind_of(event))).collect()
}

/// Returns the time at which all moved regions of a group were writable, or `None` if the events do not show
/// it.
fn writable_at_ms(group: &[&Event]) -> Option<u64> {
    let (mut migrating, mut failing_over, mut at_ms) = (BTreeSet::new(), false, None);
    for event in group {
        match kind_of(event) {
            EventKind::RegionMigrated => {
                migrating.insert(event.procedure_id);
            }
            EventKind::MigrationDone if event.why.is_empty() => {
                migrating.remove(&event.procedure_id);
                at_ms = Some(event.at_ms);
            }
            EventKind::RegionFailedOver => failing_over = true,
            EventKind::RegionsWritable => (failing_over, at_ms) = (false, Some(event.at_ms)),
            _ => {}
        }
    }
    at_ms.filter(|_| migrating.is_empty() && !failing_over)
}

/// Lists up to three ids, or counts more: `region 7`, `regions 1, 2 and 3`, `222 regions`.
fn describe_ids(noun: &str, events: &[&Event], id: fn(&Event) -> u64) -> String {
    let ids: BTreeSet<u64> = events.iter().map(|event| id(event)).collect();
    match ids.len() {
        1 => format!("{noun} {}", format_list(ids)),
        2..=3 => format!("{noun}s {}", format_list(ids)),
        many => format_count(many, noun),
    }
}

/// Like [`describe_ids`] for the events' datanodes. Sidecars have their names instead.
fn describe_nodes(events: &[&Event]) -> String {
    let (sidecars, others): (Vec<&Event>, _) = events.iter().partition(|it| keyspace_of(it).is_some());
    let names: BTreeSet<String> = sidecars.iter().map(|it| short_name(&it.node_name, it.node_id)).collect();
    let keyspaces: BTreeSet<&str> = sidecars.iter().filter_map(|it| keyspace_of(it)).collect();
    let (count, others) =
        (names.len(), (!others.is_empty()).then(|| describe_ids("datanode", &others, |it| it.node_id)));
    match count {
        0..=2 => format_list(names.into_iter().chain(others)),
        _ => {
            format_list([format!("{count} sidecars of {}", format_list(keyspaces))].into_iter().chain(others))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks grouping when two datanodes are lost in one transaction and their regions fail over,
    /// interleaved, an hour later.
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
        let summaries: Vec<String> =
            group_lines(&events, |_| true).iter().map(|line| format!("{}: {}", line[1], line[3])).collect();
        assert_eq!(
            summaries,
            [1, 2].map(|node| format!(
                "datanode {node} lost: silent; 222 regions moved to 8 datanodes in 1h 0m"
            ))
        );
        assert_eq!(group_lines(&events, |event| event.region_id == 7).len(), 1);
    }

    #[test]
    fn sidecars_are_grouped_by_keyspace_until_its_next_event() {
        let event = |(kind, node_id, name): (&str, u64, &str)| Event {
            kind: kind.into(),
            node_id,
            node_name: name.into(),
            ..Event::default()
        };
        let events = [
            ("node_joined", 1, ""),
            ("node_joined", 7_000_011, "rooms@a"),
            ("node_joined", 2, ""),
            ("node_joined", 12, "jobs@a"),
            ("node_joined", 13, "rooms@a"),
            ("node_joined", 14, "rooms@b"),
            ("node_forgotten", 7_000_011, "rooms@a"),
            ("node_joined", 15, "rooms@a"),
        ];
        let lines = group_lines(&events.map(event), |_| true);
        assert_eq!(
            lines.iter().map(|line| &line[1]).collect::<Vec<_>>(),
            [
                "datanodes 1 and 2 joined",
                "3 sidecars of rooms joined",
                "jobs@a/12 joined",
                "rooms@a/000011 forgotten",
                "rooms@a/15 joined"
            ]
        );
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
            let summary = |events: &[Event]| group_lines(events, |_| true).remove(0).remove(3);
            assert!(summary(&events[..2]).ends_with("moved to datanode 2 (not confirmed writable)"));
            assert!(summary(&events).ends_with("moved to datanode 2 in 20.0 s"), "{}", summary(&events));
        }
    }

    fn titles_and_reasons(events: &[Event]) -> Vec<String> {
        group_lines(events, |_| true).iter().map(|line| format!("{} | {}", line[1], line[3])).collect()
    }

    #[test]
    fn events_of_balancing_and_gray_failures_have_titles() {
        for (kind, why, expected) in [
            ("node_impaired", "x", "datanode 3 is impaired | x"),
            ("node_recovered", "x", "datanode 3 recovered | x"),
            ("writes_stuck", "x", "writes on datanode 3 are stuck | x"),
            ("port_unreachable", "x", "port of datanode 3 is unreachable | x"),
            ("storage_down", "x", "a storage is down | x"),
            ("storage_recovered", "x", "a storage recovered | x"),
            ("balance_changed", "off: new rack", "balancing: off | new rack"),
            ("balance_changed", "advise", "balancing: advise | no reason given"),
            ("failover_resumed", "x", "failover pause lifted | x"),
            ("failover_resumed", "for 10m: x", "failover brake overridden | for 10m: x"),
            ("region_unpinned", "x", "region 7 unpinned | x"),
        ] {
            let event =
                Event { kind: kind.into(), why: why.into(), node_id: 3, region_id: 7, ..Event::default() };
            assert_eq!(titles_and_reasons(&[event]), [expected]);
        }
    }

    /// Checks that failovers join the impairment however late they are, and that a later loss stays apart.
    #[test]
    fn an_impairment_is_one_line_with_its_failovers() {
        let event = |(id, kind, at_ms, node_id): (u64, &str, u64, u64)| Event {
            id,
            kind: kind.into(),
            at_ms,
            node_id,
            from_node_id: 3,
            why: "x".into(),
            ..Event::default()
        };
        let events = [
            (1, "node_impaired", 0, 3),
            (2, "region_failed_over", 60_000, 1),
            (3, "regions_writable", 61_000, 0),
            (4, "node_lost", 62_000, 3),
        ];
        assert_eq!(
            titles_and_reasons(&events.map(event)),
            ["datanode 3 is impaired | x; 1 region moved to datanode 1 in 1m 1s", "datanode 3 lost | x"]
        );
    }

    #[test]
    fn moves_by_one_rule_are_one_line() {
        let begun = |(id, why): (u64, &str)| Event {
            kind: "migration_begun".into(),
            procedure_id: id,
            region_id: id,
            why: why.into(),
            ..Event::default()
        };
        let events = [(1, "by count: 6 to 0"), (2, "by count: 5 to 1"), (3, "by zones: z1")].map(begun);
        assert_eq!(
            titles_and_reasons(&events),
            ["move of regions 1 and 2 | by count: 6 to 0", "move of region 3 | by zones: z1"]
        );
    }

    #[test]
    fn an_unknown_kind_gets_a_title_from_its_name() {
        let event = Event { kind: "region_follower_added".into(), region_id: 7, ..Event::default() };
        assert_eq!(summarize_group(&[&event]).unwrap().what, "region 7 follower added");
    }
}
