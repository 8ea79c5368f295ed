//! `metactl events`: what was decided, the oldest first; with `--follow` what is decided from now on, too.
//!
//! Ids of events grow with time, and an event may come to be seen a moment after one with a higher id, because an id is
//! taken before its transaction is committed. Following asks a little further back than what it has seen, and leaves out
//! what it has shown: so far back as what it had seen some seconds ago, so that it asks for nothing twice where nothing happens.

use std::time::Duration;

use metasrv::clock::SystemClock;
use metasrv::report::event::{EventRow, Seen, is_by};
use metasrv::report::groups;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::{Event, ListEventsRequest};

use crate::cli::{Events, Format};
use crate::exit::{Exit, Failure};
use crate::output::{Row, aligned, document, listed, print, print_list, say};
use crate::session::Session;

/// Between two looks for new events.
const PAUSE: Duration = Duration::from_millis(500);

/// The most that one answer holds.
const MOST: u32 = 10_000;

/// Lists them; on request goes on with new ones.
pub async fn events(session: &Session, wanted: Events) -> Result<(), Failure> {
    if wanted.follow && session.format == Format::Json {
        return Err(Failure::new(Exit::Usage, "--follow never ends, and a JSON array does")
            .advise("Take -o jsonl: one object for each event."));
    }
    let is_grouped =
        session.format == Format::Table && !wanted.each && !wanted.follow && wanted.region.is_none();
    let searches = wanted.until.is_some() || wanted.actor.is_some() || !wanted.kind.is_empty();
    let mut events = match !wanted.follow && (is_grouped || searches) {
        true => all(session, &wanted).await?,
        false => session.operations().events(request(&wanted, 0)).await?,
    };
    let limit = usize::try_from(request(&wanted, 0).limit).unwrap_or(usize::MAX);
    if is_grouped {
        let mut lines = groups::lines(&events, |event| is_wanted(event, &wanted));
        if lines.is_empty() {
            say(EventRow::NONE);
        }
        return print(&aligned(lines.split_off(lines.len().saturating_sub(limit))));
    }
    let seen = Seen::begin(&events, SystemClock.now());
    events.retain(|event| is_wanted(event, &wanted));
    if !wanted.follow {
        return print_list(&rows(events.split_off(events.len().saturating_sub(limit))), session.format);
    }
    let left_out = events.len().saturating_sub(shown_at_first(&wanted));
    follow(session, &wanted, seen, events.split_off(left_out)).await
}

/// The whole history, which the leader keeps below 32 MiB.
async fn all(session: &Session, wanted: &Events) -> Result<Vec<Event>, Failure> {
    let mut events: Vec<Event> = Vec::new();
    loop {
        let after = events.last().map_or(1, |last| last.id);
        let part =
            session.operations().events(ListEventsRequest { limit: MOST, ..request(wanted, after) }).await?;
        if part.last().is_none_or(|last| last.id <= after) {
            return Ok(events);
        }
        events.extend(part);
    }
}

fn is_wanted(event: &Event, wanted: &Events) -> bool {
    (wanted.since.unwrap_or(0)..=wanted.until.unwrap_or(u64::MAX)).contains(&event.at_ms)
        && (wanted.kind.is_empty() || wanted.kind.contains(&event.kind))
        && wanted.actor.as_deref().is_none_or(|actor| is_by(event, actor))
}

/// Lists these, as they are printed.
pub async fn list(session: &Session, request: ListEventsRequest) -> Result<String, Failure> {
    listed(&rows(session.operations().events(request).await?), session.format)
}

/// How many events that were there before it begins to follow.
fn shown_at_first(wanted: &Events) -> usize {
    let limit = wanted.limit.unwrap_or(if wanted.since.is_some() { MOST } else { 10 });
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn rows(events: Vec<Event>) -> Vec<EventRow> {
    events.into_iter().map(EventRow::from).collect()
}

/// The latest ones; or, after an id, the next ones. Whoever follows asks for all, to know what is not new.
fn request(wanted: &Events, after: u64) -> ListEventsRequest {
    let limit = match wanted.limit {
        _ if wanted.follow => MOST,
        Some(limit) => limit,
        None if wanted.since.is_some() => MOST,
        None => 1_000,
    };
    ListEventsRequest {
        after,
        region_id: wanted.region.unwrap_or_default(),
        node_id: wanted.node.unwrap_or_default(),
        limit,
    }
}

async fn follow(
    session: &Session,
    wanted: &Events,
    mut seen: Seen,
    mut new: Vec<Event>,
) -> Result<(), Failure> {
    let (mut said, mut after) = (None, seen.after());
    loop {
        let text: String = new
            .into_iter()
            .filter(|event| is_wanted(event, wanted))
            .map(EventRow::from)
            .map(|row| match session.format {
                Format::Json | Format::Jsonl => document(&row, Format::Jsonl),
                Format::Table | Format::Wide => Ok(row.line()),
            })
            .collect::<Result<_, Failure>>()?;
        print(&text)?;
        new = match session.again().operations().events(request(wanted, after)).await {
            Ok(events) => {
                said = None;
                if let Some(last) = events.last() {
                    // There may be more than one answer holds.
                    after = last.id;
                } else {
                    tokio::time::sleep(PAUSE).await;
                    after = seen.after();
                }
                seen.take(events, SystemClock.now())
            }
            Err(error) => {
                let text = error.to_string();
                if said.as_ref() != Some(&text) {
                    say(&format!("waiting: {text}"));
                }
                said = Some(text);
                tokio::time::sleep(PAUSE).await;
                Vec::new()
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::table;

    fn event(id: u64) -> Event {
        Event {
            id,
            term: 2,
            at_ms: 1_700_000_000_123,
            kind: "region_failed_over".to_owned(),
            region_id: 7,
            node_id: 3,
            from_node_id: 1,
            epoch: 4,
            why: "node 1 was lost".to_owned(),
            ..Event::default()
        }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = document(&EventRow::from(event(5)), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"id":5,"term":2,"at":"2023-11-14T22:13:20.123Z","kind":"region_failed_over","cluster_id":0,"#,
                r#""region_id":7,"node_id":3,"from_node_id":1,"epoch":4,"procedure_id":null,"#,
                r#""why":"node 1 was lost","cause_id":null,"actor":null,"actor_verified":false,"via":null}"#,
                "\n"
            ))
        );
    }

    #[test]
    fn a_table_has_the_time_itself_and_a_line_says_all_that_is_known() {
        let shown = table(&rows(vec![event(5)]), Format::Table, 0);
        assert!(shown.contains("2023-11-14T22:13:20Z  region_failed_over  7       3     1     4"), "{shown}");
        let line = EventRow::from(Event { node_id: 0, why: "a\nb".to_owned(), ..event(5) }).line();
        let expected = "2023-11-14T22:13:20Z  region_failed_over  region 7  from node 1  epoch 4  (a\\nb)\n";
        assert_eq!(line, expected);
    }

    #[test]
    fn the_limit_depends_on_what_is_asked_for() {
        let wanted =
            |follow, since, limit| Events { follow, since, region: Some(7), limit, ..Events::default() };
        let limit = |wanted: &Events| request(wanted, 0).limit;
        assert_eq!(limit(&wanted(false, None, None)), 1_000);
        assert_eq!(limit(&wanted(false, Some(500), None)), MOST);
        assert_eq!(limit(&wanted(false, Some(500), Some(3))), 3);
        assert_eq!(limit(&wanted(true, None, Some(3))), MOST, "it must know all that is not new");
        assert_eq!(shown_at_first(&wanted(true, None, None)), 10);
        assert_eq!(shown_at_first(&wanted(true, None, Some(3))), 3);
        assert_eq!(request(&wanted(true, None, None), 5).region_id, 7);
    }
}
