//! `metactl events`: prints the event log, oldest first. With `--follow`, also prints new events.
//!
//! Event ids increase over time, but an event can become visible after one with a higher id, because ids are
//! assigned before the commit. `--follow` therefore requests the last few seconds again, and skips the events
//! that it has printed. In an idle cluster, the overlap shrinks to nothing.

use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{unknown_id, unknown_name};
use metasrv_client::ClientError;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::{Event, ListEventsRequest};
use metasrv_report::event::{EventCursor, EventRow, is_caused_by};
use metasrv_report::groups;
use metasrv_settings::clean;

use crate::cli::{EventsArgs, Format};
use crate::exit::{Exit, Failure};
use crate::names;
use crate::output::{
    Row, print, print_list, print_stderr, print_warnings, render_aligned, render_json, render_list,
    stdout_closed,
};
use crate::session::Session;

/// Interval between polls for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of events in one response.
pub const MAX_EVENTS: u32 = 10_000;

/// Prints the matching events. With `--follow`, keeps printing new ones.
pub async fn events(session: &Session, mut args: EventsArgs) -> Result<(), Failure> {
    args.kind = args.kind.iter().map(|kind| clean(kind).to_owned()).collect();
    if args.follow && session.format == Format::Json {
        return Err(Failure::new(
            Exit::Usage,
            "--follow cannot be used with -o json, because the array would never end",
        )
        .with_advice("Use -o jsonl, which prints one object per event."));
    }
    let is_grouped = session.format == Format::Table && !args.each && !args.follow && args.region.is_none();
    let searches = args.until.is_some() || args.actor.is_some() || !args.kind.is_empty();
    let mut events = match !args.follow && (is_grouped || searches) {
        true => fetch_all(session, &args).await?,
        false => session.operations().events(request(&args, 0)).await?,
    };
    print_warnings(&unknown_names(&args, &events));
    if events.is_empty() {
        print_warnings(&unknown_ids(session, &args).await);
    }
    let limit = usize::try_from(request(&args, 0).limit).unwrap_or(usize::MAX);
    if is_grouped {
        let mut lines = groups::group_lines(&events, |event| matches_filters(event, &args));
        if lines.is_empty() {
            print_stderr(EventRow::EMPTY_MESSAGE);
        }
        return print(&render_aligned(lines.split_off(lines.len().saturating_sub(limit))));
    }
    let seen = EventCursor::from_latest(&events, SystemClock.now());
    events.retain(|event| matches_filters(event, &args));
    if !args.follow {
        return print_list(&rows(events.split_off(events.len().saturating_sub(limit))), session.format);
    }
    let left_out = events.len().saturating_sub(initial_count(&args));
    tokio::select! {
        followed = follow(session, &args, seen, events.split_off(left_out)) => followed,
        () = stdout_closed() => Ok(()),
    }
}

/// Returns a warning for each kind and actor in the filters that matches none of `events`. A kind that this
/// version knows gets no warning.
fn unknown_names(args: &EventsArgs, events: &[Event]) -> Vec<String> {
    let unseen = args.kind.iter().filter(|kind| events.iter().all(|event| event.kind != **kind));
    let mut warnings: Vec<String> = unseen.filter_map(|kind| EventKind::parse(kind).err()).collect();
    if let Some(actor) = &args.actor
        && !events.is_empty()
        && !events.iter().any(|event| is_caused_by(event, actor))
    {
        let users = events.iter().map(|event| match actor.contains('@') {
            true => event.actor.as_str(),
            false => event.actor.split('@').next().unwrap_or_default(),
        });
        warnings.push(format!("in these events, {}", unknown_name("actor", actor, users)));
    }
    warnings
}

/// Returns a warning for each datanode and region in the filters that does not exist.
async fn unknown_ids(session: &Session, args: &EventsArgs) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(node) = args.node
        && let Some(nodes) = names::datanode_ids(session).await
        && !nodes.contains(&node)
    {
        warnings.push(unknown_id("datanode", node, nodes));
    }
    if let Some(region) = args.region
        && let Err(error @ ClientError::NotFound(_)) =
            session.operations_with_short_timeout().explain_region(region).await
    {
        warnings.push(error.to_string());
    }
    warnings
}

/// Fetches the whole event log in pages. The leader keeps the log below 32 MiB.
async fn fetch_all(session: &Session, args: &EventsArgs) -> Result<Vec<Event>, Failure> {
    let mut events: Vec<Event> = Vec::new();
    loop {
        let after = events.last().map_or(1, |last| last.id);
        let part = session
            .operations()
            .events(ListEventsRequest { limit: MAX_EVENTS, ..request(args, after) })
            .await?;
        if part.last().is_none_or(|last| last.id <= after) {
            return Ok(events);
        }
        events.extend(part);
    }
}

fn matches_filters(event: &Event, args: &EventsArgs) -> bool {
    (args.since.unwrap_or(0)..=args.until.unwrap_or(u64::MAX)).contains(&event.at_ms)
        && (args.kind.is_empty() || args.kind.contains(&event.kind))
        && args.actor.as_deref().is_none_or(|actor| is_caused_by(event, actor))
}

/// Fetches the requested events, and returns them rendered.
pub async fn list(session: &Session, request: ListEventsRequest) -> Result<String, Failure> {
    render_list(&rows(session.operations().events(request).await?), session.format)
}

/// Returns the number of past events to print before `--follow` starts.
fn initial_count(args: &EventsArgs) -> usize {
    let limit = args.limit.unwrap_or(if args.since.is_some() { MAX_EVENTS } else { 10 });
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn rows(events: Vec<Event>) -> Vec<EventRow> {
    events.into_iter().map(EventRow::from).collect()
}

/// Builds a request for the events after id `after`, or for the latest events if `after` is 0. `--follow`
/// requests the maximum, to learn which events are not new.
fn request(args: &EventsArgs, after: u64) -> ListEventsRequest {
    let limit = match args.limit {
        _ if args.follow => MAX_EVENTS,
        Some(limit) => limit,
        None if args.since.is_some() => MAX_EVENTS,
        None => 1_000,
    };
    ListEventsRequest {
        after,
        region_id: args.region.unwrap_or_default(),
        node_id: args.node.unwrap_or_default(),
        limit,
    }
}

async fn follow(
    session: &Session,
    args: &EventsArgs,
    mut seen: EventCursor,
    mut new: Vec<Event>,
) -> Result<(), Failure> {
    let (mut last_error, mut after) = (None, seen.after());
    loop {
        let text: String = new
            .into_iter()
            .filter(|event| matches_filters(event, args))
            .map(EventRow::from)
            .map(|row| match session.format {
                Format::Json | Format::Jsonl => render_json(&row, Format::Jsonl),
                Format::Table | Format::Wide => Ok(row.line()),
            })
            .collect::<Result<_, Failure>>()?;
        print(&text)?;
        new = match session.with_new_deadline().operations().events(request(args, after)).await {
            Ok(events) => {
                last_error = None;
                if let Some(last) = events.last() {
                    // Continue at once, because more events may remain than fit in one response.
                    after = last.id;
                } else {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    after = seen.after();
                }
                seen.take_new(events, SystemClock.now())
            }
            Err(error) => {
                let text = error.to_string();
                if last_error.as_ref() != Some(&text) {
                    print_stderr(&format!("waiting: {text}"));
                }
                last_error = Some(text);
                tokio::time::sleep(POLL_INTERVAL).await;
                Vec::new()
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::render_table;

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
        let json = render_json(&EventRow::from(event(5)), Format::Jsonl);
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
        let shown = render_table(&rows(vec![event(5)]), Format::Table, 0);
        let at = metasrv_report::text::Timestamp(1_700_000_000_123).format_exact();
        assert!(shown.contains(&format!("{at}  region_failed_over  7       3     1     4")), "{shown}");
        let line = EventRow::from(Event { node_id: 0, why: "a\nb".to_owned(), ..event(5) }).line();
        let expected = format!("{at}  region_failed_over  region 7  from datanode 1  epoch 4  (a\\nb)\n");
        assert_eq!(line, expected);
    }

    #[test]
    fn a_filter_that_matches_no_name_gets_a_warning() {
        let events =
            [Event { kind: "from_a_newer_version".to_owned(), actor: "ann@h".to_owned(), ..event(5) }];
        let warnings = |kind: &str, actor: &str| {
            let (kind, actor) = (vec![kind.to_owned()], Some(actor.to_owned()));
            unknown_names(&EventsArgs { kind, actor, ..EventsArgs::default() }, &events).join("\n")
        };
        assert_eq!(warnings("node_lost", "ann") + &warnings("from_a_newer_version", "ann@h"), "");
        assert!(warnings("node-lost", "ann").contains("Did you mean node_lost?"));
        assert!(warnings("node_lost", "bob").ends_with("Existing actors: ann"));
    }

    #[test]
    fn the_limit_depends_on_what_is_asked_for() {
        let args = |follow, since, limit| EventsArgs {
            follow,
            since,
            region: Some(7),
            limit,
            ..EventsArgs::default()
        };
        let limit = |args: &EventsArgs| request(args, 0).limit;
        assert_eq!(limit(&args(false, None, None)), 1_000);
        assert_eq!(limit(&args(false, Some(500), None)), MAX_EVENTS);
        assert_eq!(limit(&args(false, Some(500), Some(3))), 3);
        assert_eq!(limit(&args(true, None, Some(3))), MAX_EVENTS, "it must know all that is not new");
        assert_eq!(initial_count(&args(true, None, None)), 10);
        assert_eq!(initial_count(&args(true, None, Some(3))), 3);
        assert_eq!(request(&args(true, None, None), 5).region_id, 7);
    }
}
