//! Handler of `/events`. Returns either single events from the store, oldest first, or cached groups of
//! events with one cause, newest first.

use metasrv_proto::admin::{Event, ListEventsRequest};
use metasrv_report::event::{EventRow, is_caused_by};
use serde_json::{Value, json};

use super::error::Error;
use super::history::{EVENT_BATCH_SIZE, Group, History, HistorySnapshot};
use super::json::merge_json;
use super::query::{Query, number, page};
use super::view::View;

/// Maximum number of `ListEvents` batches that one request scans. The `next` field of the response tells the
/// client where to continue.
const MAX_BATCHES: usize = 10;

/// Handles `GET /events`.
pub async fn list(history: &History, view: &View, query: &Query) -> Result<Value, Error> {
    let (node, region, limit) = (query.number("node")?, query.number("region")?, query.limit()?);
    let times = query.time("since")?.unwrap_or(0)..=query.time("until")?.unwrap_or(u64::MAX);
    let passes = |event: &Event| {
        times.contains(&event.at_ms)
            && node.is_none_or(|id| id == event.node_id || id == event.from_node_id)
            && region.is_none_or(|id| id == event.region_id)
            && query.text("kind").is_none_or(|kinds| kinds.split(',').any(|kind| kind == event.kind))
            && query.text("actor").is_none_or(|actor| is_caused_by(event, actor))
    };
    let has_words = |text: &str| query.text("find").is_none_or(|words| text.contains(words));
    if let Some(key) = parse_group_key(query, "group")? {
        let latest = history.read().await;
        let gone =
            || Error::not_found("the console holds no such group").with_command("metactl events --each");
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
