//! Handler of `/events`. Returns either single events from the store, oldest first, or cached groups of
//! events with one cause, newest first.

use std::sync::Arc;

use metasrv_base::event_kind::EventKind;
use metasrv_base::format::unknown_name;
use metasrv_proto::admin::{Event, ListEventsRequest};
use metasrv_report::event::{EventRow, is_caused_by};
use serde_json::{Value, json};

use super::error::Error;
use super::history::{EVENT_BATCH_SIZE, Group, History, HistorySnapshot};
use super::json::merge_json;
use super::nodes;
use super::query::{Query, number, page};
use super::view::View;

/// Maximum number of `ListEvents` batches that one request scans. The `next` field of the response tells the
/// client where to continue.
const MAX_BATCHES: usize = 10;

/// Handles `GET /events`.
pub async fn list(history: &History, view: &View, query: &Query) -> Result<Value, Error> {
    let found = find(history, view, query).await?;
    let is_empty = found["items"].as_array().is_none_or(Vec::is_empty);
    let notice = check_kinds(history, query);
    let notice =
        if is_empty && notice.is_none() { check_subjects(history, view, query).await } else { notice };
    Ok(merge_json(found, json!({ "notice": notice })))
}

/// Returns the kinds in the parameter `kind`. `node-lost` and `node lost` mean `node_lost`.
fn wanted_kinds(query: &Query) -> Vec<String> {
    let kinds = query.text("kind").into_iter().flat_map(|kinds| kinds.split(','));
    kinds.map(|kind| kind.trim().to_lowercase().replace(['-', ' '], "_")).collect()
}

/// Returns a notice if a wanted kind is neither known to this version nor among the cached events.
fn check_kinds(history: &History, query: &Query) -> Option<String> {
    let groups = Arc::clone(&history.latest.borrow().groups);
    let stored = || groups.iter().flat_map(|group| &group.events).map(|event| event.kind.as_str());
    let is_stored = |wanted: &str| stored().any(|kind| kind == wanted);
    wanted_kinds(query)
        .iter()
        .find_map(|wanted| EventKind::parse(wanted).err().filter(|_| !is_stored(wanted)))
}

/// Returns a notice if the wanted datanode or actor does not exist.
async fn check_subjects(history: &History, view: &View, query: &Query) -> Option<String> {
    if let Ok(Some(id)) = query.node_id("node")
        && view.cached_fleet.is_some()
        && view.datanodes().all(|entry| entry.node.node_id != id)
    {
        return nodes::find(view, 0, id).err().map(|error| error.message);
    }
    let actor = query.text("actor")?;
    let latest = history.read().await;
    let events = || latest.groups.iter().flat_map(|group| &group.events);
    let actors = events().map(|event| event.actor.as_str());
    (!events().any(|event| is_caused_by(event, actor))).then(|| unknown_name("recent actor", actor, actors))
}

async fn find(history: &History, view: &View, query: &Query) -> Result<Value, Error> {
    let (node, region, limit) = (query.node_id("node")?, query.region_id("region")?, query.limit()?);
    let kinds = wanted_kinds(query);
    let times = query.time("since")?.unwrap_or(0)..=query.time("until")?.unwrap_or(u64::MAX);
    let passes = |event: &Event| {
        times.contains(&event.at_ms)
            && node.is_none_or(|id| id == event.node_id || id == event.from_node_id)
            && region.is_none_or(|id| id == event.region_id)
            && (kinds.is_empty() || kinds.contains(&event.kind))
            && query.text("actor").is_none_or(|actor| is_caused_by(event, actor))
    };
    let has_words = |text: &str| query.text("find").is_none_or(|words| text.contains(words));
    if let Some(key) = parse_group_key(query, "group")? {
        let latest = history.read().await;
        let gone = || {
            Error::not_found("these events are not in the console's recent history")
                .with_command("metactl events --each")
        };
        let group = latest.groups.iter().find(|group| group.key == key).ok_or_else(gone)?;
        let events = group.events.iter().filter(|event| passes(event) && has_words(&event.why));
        return query.page(events, |event| EventRow::from(Event::clone(event)));
    }
    if query.is_set("grouped")? {
        let after = parse_group_key(query, "after")?;
        return Ok(groups(&history.read().await, limit, |group| {
            after.is_none_or(|after| group.key < after)
                && (has_words(&group.row.what) || has_words(&group.row.why))
                && group.events.iter().any(|event| passes(event))
        }));
    }
    // Start at 1 or later, because `after: 0` would return the latest events.
    let (mut after, mut found) = (query.number("after")?.unwrap_or(0).max(1), Vec::new());
    'search: for _ in 0..MAX_BATCHES {
        let request = ListEventsRequest {
            after,
            node_id: node.unwrap_or(0),
            region_id: region.unwrap_or(0),
            limit: EVENT_BATCH_SIZE,
        };
        let part = view.nearest()?.operations().list_events(request).await?.into_inner().events;
        if part.is_empty() {
            return Ok(page(found, None));
        }
        for event in part {
            // Events of one transaction share an id, so a page cannot end between them.
            if found.len() >= limit && event.id != after {
                break 'search;
            }
            after = event.id;
            found.extend((passes(&event) && has_words(&event.why)).then(|| EventRow::from(event)));
        }
    }
    Ok(page(found, Some(after.to_string())))
}

/// Returns a page of the newest event groups that match `is_wanted`.
pub fn groups(latest: &HistorySnapshot, limit: usize, is_wanted: impl Fn(&Group) -> bool) -> Value {
    let name = |group: &Group| format!("{}-{}", group.key.0, group.key.1);
    let mut wanted = latest.groups.iter().rev().filter(|group| is_wanted(group));
    let groups: Vec<&Group> = wanted.by_ref().take(limit).collect();
    let next = wanted.next().and(groups.last()).map(|last| name(last));
    let rows = groups.iter().map(|group| merge_json(&group.row, json!({ "group": name(group) })));
    merge_json(page(rows, next), json!({ "partial": latest.is_partial, "stale_because": latest.error }))
}

fn parse_group_key(query: &Query, name: &str) -> Result<Option<(u64, u64)>, Error> {
    let Some(text) = query.text(name) else { return Ok(None) };
    let (id, place) = text.split_once('-').unwrap_or((text, "0"));
    Ok(Some((number(name, id)?, number(name, place)?)))
}
