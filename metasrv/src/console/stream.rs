//! `/stream`: the first page as server-sent events. Rows are written once for all readers, and only while there are some.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::error::Error;
use super::fleet::{Entry, FEW_DATANODES, Fleet, MANY_NODES};
use super::history::Latest;
use super::query::Ids;
use super::rows::Rows;
use super::view::View;
use super::{Console, events, locked};
use crate::http::Connection;
use crate::report::text::Moment;

/// Streams at a time.
const READERS: usize = 32;

/// Between two comments, which tell proxies and readers that the stream lives.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// A reader that has not taken a message after so long is cut off.
pub const UNREAD: Duration = Duration::from_secs(10);

/// Datanodes that have a row where not all have one.
const WORST: usize = 20;

/// Groups of events on the first page.
const GROUPS: usize = 8;

/// What all readers share.
pub struct Streams {
    places: Arc<Semaphore>,
    /// One for each way to write ids.
    pages: [Mutex<Option<Page>>; 2],
}

impl Default for Streams {
    fn default() -> Streams {
        Streams { places: Arc::new(Semaphore::new(READERS)), pages: Default::default() }
    }
}

/// The first page, and what it was made of.
struct Page {
    /// Tells its versions from those of another process.
    name: String,
    rows: Rows,
    sources: Sources,
    fleet: Fleet,
}

struct Sources {
    view: watch::Receiver<Option<Arc<View>>>,
    history: watch::Receiver<Latest>,
}

impl Sources {
    /// With the view not seen yet.
    fn of(console: &Console) -> Sources {
        let mut view = console.view.subscribe();
        view.mark_changed();
        Sources { view, history: console.history.latest.subscribe() }
    }
}

/// Reads the page as it is now.
fn with_page<T>(console: &Console, ids: Ids, read: impl FnOnce(&Page) -> T) -> T {
    console.attention.renew();
    console.history.attention.renew();
    let mut page = locked(&console.streams.pages[ids as usize]);
    let page = page.get_or_insert_with(|| Page {
        name: format!("{:016x}", rand::random::<u64>()),
        rows: Rows::default(),
        sources: Sources::of(console),
        fleet: Fleet::default(),
    });
    let Sources { view, history } = &mut page.sources;
    if view.has_changed().unwrap_or(false) || history.has_changed().unwrap_or(false) {
        let view = view.borrow_and_update().clone();
        let history = history.borrow_and_update().clone();
        if let Some(view) = view.filter(|view| !view.is_summed()) {
            page.refresh(console, &view, &history, ids);
        }
    }
    read(page)
}

impl Page {
    fn refresh(&mut self, console: &Console, view: &View, history: &Latest, ids: Ids) {
        self.rows.advance(Instant::now());
        let mut set = |section, object: Value| {
            let Value::Object(fields) = object else { return };
            self.rows.set(section, fields.into_iter().map(|(key, row)| (key, ids.write(row))).collect());
        };
        set("overview", view.overview());
        // The few events that are kept while nobody looks would give wrong counts for a moment.
        let is_shown = history.is_ready || view.current().is_none();
        set("history", if is_shown { events::groups(history, GROUPS, |_| true) } else { json!({}) });
        set("playground", console.options.playground.as_ref().map(|it| it.state()).unwrap_or_default());

        let mut sent: Vec<Entry<'_>> = view.datanodes().collect();
        let with_row = if sent.len() > FEW_DATANODES { WORST } else { sent.len() };
        sent.sort_by_cached_key(Entry::rank);
        sent.truncate(if sent.len() > MANY_NODES { WORST } else { MANY_NODES });
        let key = |entry: &Entry<'_>| format!("{}/{}", entry.node.cluster_id, entry.node.node_id);
        let fleet = view.known.as_ref().map(|known| known.fleet.clone()).unwrap_or_default();
        if !Arc::ptr_eq(&fleet.nodes, &self.fleet.nodes) {
            set("nodes", sent.iter().map(|entry| (key(entry), datanode(*entry))).collect());
        }
        self.fleet = fleet;

        let series = locked(&console.series);
        let load = |Entry { node, load, .. }: &Entry<'_>| {
            let curves = series.of_node(node.cluster_id, node.node_id);
            json!({ "wcus_per_second": load.wcus_per_second, "curve": curves["wcus_per_second"] })
        };
        set("loads", sent.iter().take(with_row).map(|entry| (key(entry), load(entry))).collect());
        set("order", json!({ "worst": sent.iter().take(with_row).map(key).collect::<Value>() }));
        set("series", series.loads());
    }

    /// What a reader lacks that has seen the event with this id, which is moved on.
    fn events_after(&self, id: &mut String) -> String {
        let seen = id.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('-')?.parse().ok());
        let seen = seen.filter(|seen| self.rows.has(*seen));
        let before = std::mem::replace(id, format!("{}-{}", self.name, self.rows.version()));
        let event = |name, id: &str, data| format!("event: {name}\nid: {id}\ndata: {data}\n\n");
        if seen.is_none() {
            return event("snapshot", id, self.rows.since(None, |_| true));
        }
        let change = event("change", id, self.rows.since(seen, |section| section != "history"));
        match self.rows.since(seen, |section| section == "history") {
            nothing if nothing == "{}" => change,
            // Under the old id: a reader that is cut off between the two must get the second one again.
            history => event("history", &before, history) + &change,
        }
    }
}

/// What the first page draws of a datanode, under the names of `/nodes`. What is empty is left out.
fn datanode(entry: Entry<'_>) -> Value {
    let Entry { node, state, .. } = entry;
    let writers = state.writers.iter().map(|it| json!({ "region_id": it.region_id, "writer": it.writer }));
    let fields = [
        ("node_id", json!(node.node_id)),
        ("cluster_id", json!(node.cluster_id)),
        ("host", json!(entry.host())),
        ("zone", json!(node.zone)),
        ("state", json!(state.state)),
        ("duty", json!(node.duty)),
        ("regions", json!(node.regions)),
        ("regions_writable", json!(node.regions_writable)),
        ("silent_since", json!(Moment(state.silent_since_ms))),
        ("restarting_ms", json!(Some(node.restarting_ms).filter(|ms| *ms > 0))),
        ("failure", json!(state.failure)),
        ("writers", writers.collect()),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null() && value != "" && *value != json!([])).collect()
}

/// The data of a `snapshot` event, for a page that has got no stream.
pub fn snapshot(console: &Console, ids: Ids) -> String {
    with_page(console, ids, |page| page.rows.since(None, |_| true))
}

struct Reader {
    console: Arc<Console>,
    connection: Arc<Connection>,
    ids: Ids,
    last_id: String,
    sources: Sources,
    keep_alive: Interval,
    _place: OwnedSemaphorePermit,
}

/// A stream for a reader that has seen the event with this id.
pub fn open(
    console: Arc<Console>,
    connection: Arc<Connection>,
    ids: Ids,
    last_id: &str,
) -> Result<Response, Error> {
    let crowded = |_| {
        Error::crowded(format!("this console serves {READERS} streams already: ask for /api/v1/overview"))
    };
    let _place = Arc::clone(&console.streams.places).try_acquire_owned().map_err(crowded)?;
    let mut keep_alive = tokio::time::interval_at(Instant::now() + KEEP_ALIVE, KEEP_ALIVE);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (sources, last_id) = (Sources::of(&console), last_id.to_owned());
    let messages =
        unfold(Reader { console, connection, ids, last_id, sources, keep_alive, _place }, Reader::next);
    // nginx holds a stream back without the second one.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(messages)).into_response())
}

impl Reader {
    /// Called when the connection has taken the message before.
    async fn next(mut self) -> Option<(Result<String, Infallible>, Reader)> {
        self.connection.end_after(UNREAD);
        let mut closed = self.console.options.closed.clone();
        let has_news = tokio::select! {
            _ = closed.wait_for(|closed| *closed) => return None,
            _ = self.sources.view.changed() => true,
            _ = self.sources.history.changed() => true,
            _ = self.keep_alive.tick() => false,
        };
        let message = match has_news {
            true => with_page(&self.console, self.ids, |page| page.events_after(&mut self.last_id)),
            false => ": alive\n\n".to_owned(),
        };
        self.connection.end_after(UNREAD);
        Some((Ok(message), self))
    }
}
