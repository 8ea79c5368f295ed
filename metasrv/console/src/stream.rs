//! `/stream`: the data of the overview page as server-sent events. Rows are serialized once for all clients,
//! and only while there is a client.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use metasrv_base::http::Connection;
use metasrv_report::node::{fault_name, name_of};
use metasrv_report::text::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::error::Error;
use super::events;
use super::fleet::{Entry, Fleet, MAX_DATANODE_ROWS, MAX_TRACKED_NODES};
use super::history::HistorySnapshot;
use super::json::merge_json;
use super::query::IdFormat;
use super::rows::Rows;
use super::state::Console;
use super::view::View;

/// Maximum number of concurrent streams.
const MAX_STREAMS: usize = 32;

/// Interval between keep-alive comments, which show proxies and clients that the stream is still open.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which a client that has not read a message is disconnected.
pub const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of datanodes that get a row, worst first, when there are too many to show all.
const MAX_WORST_ROWS: usize = 20;

/// Number of event groups on the overview page.
const MAX_EVENT_GROUPS: usize = 8;

/// State shared by all event streams.
pub struct Streams {
    permits: Arc<Semaphore>,
    /// The cached overview page for each id format, indexed by `IdFormat`.
    pages: [Mutex<Option<Page>>; 2],
}

impl Default for Streams {
    fn default() -> Streams {
        Streams { permits: Arc::new(Semaphore::new(MAX_STREAMS)), pages: Default::default() }
    }
}

/// The serialized rows of the overview page, and the sources from which they were built.
struct Page {
    /// Random prefix of event ids, which distinguishes this page's versions from those of another process.
    name: String,
    rows: Rows,
    sources: PageSources,
    fleet: Fleet,
}

struct PageSources {
    view: watch::Receiver<Option<Arc<View>>>,
    history: watch::Receiver<HistorySnapshot>,
}

impl PageSources {
    /// Subscribes to the view and the history. The current view is marked as unseen.
    fn subscribe(console: &Console) -> PageSources {
        let mut view = console.view.subscribe();
        view.mark_changed();
        PageSources { view, history: console.history.latest.subscribe() }
    }
}

/// Refreshes the cached overview page if its sources have changed, and passes it to `read`.
fn with_page<T>(console: &Console, ids: IdFormat, read: impl FnOnce(&Page) -> T) -> T {
    console.activity.record_request();
    console.history.activity.record_request();
    let mut page = console.streams.pages[ids as usize].lock();
    let page = page.get_or_insert_with(|| Page {
        name: format!("{:016x}", rand::random::<u64>()),
        rows: Rows::default(),
        sources: PageSources::subscribe(console),
        fleet: Fleet::default(),
    });
    let PageSources { view, history } = &mut page.sources;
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
    fn refresh(&mut self, console: &Console, view: &View, history: &HistorySnapshot, ids: IdFormat) {
        self.rows.advance(Instant::now());
        let mut set = |section, object: Value| {
            let Value::Object(fields) = object else { return };
            self.rows.set(section, fields.into_iter().map(|(key, row)| (key, ids.to_json(row))).collect());
        };
        set("overview", view.overview());
        // Hide the history until it is fully loaded. The few events kept while the console is idle would
        // briefly give wrong counts.
        let is_shown = history.is_ready || view.current_fleet().is_none();
        set(
            "history",
            if is_shown { events::groups(history, MAX_EVENT_GROUPS, |_| true) } else { json!({}) },
        );
        set("playground", console.options.playground.as_ref().map(|it| it.state()).unwrap_or_default());

        let mut sent: Vec<Entry<'_>> = view.datanodes().collect();
        let with_row = if sent.len() > MAX_DATANODE_ROWS { MAX_WORST_ROWS } else { sent.len() };
        sent.sort_by_cached_key(Entry::rank);
        sent.truncate(if sent.len() > MAX_TRACKED_NODES { MAX_WORST_ROWS } else { MAX_TRACKED_NODES });
        let key = |entry: &Entry<'_>| format!("{}/{}", entry.node.cluster_id, entry.node.node_id);
        let fleet = view.cached_fleet.as_ref().map(|known| known.fleet.clone()).unwrap_or_default();
        if !Arc::ptr_eq(&fleet.nodes, &self.fleet.nodes) {
            set("nodes", sent.iter().map(|entry| (key(entry), datanode(*entry))).collect());
        }
        self.fleet = fleet;

        let series = console.series.lock();
        let load = |Entry { node, load, .. }: &Entry<'_>| {
            let curves = series.node_json(node.cluster_id, node.node_id);
            let row = json!({ "wcus_per_second": load.wcus_per_second, "curve": curves["wcus_per_second"] });
            match load.follower_lag_ms {
                Some(lag_ms) => merge_json(row, json!({ "follower_lag_ms": lag_ms })),
                None => row,
            }
        };
        set("loads", sent.iter().take(with_row).map(|entry| (key(entry), load(entry))).collect());
        set("order", json!({ "worst": sent.iter().take(with_row).map(key).collect::<Value>() }));
        set("series", series.loads());
    }

    /// Returns the events that a client has missed since the event `id`, and advances `id` to the current
    /// version.
    fn events_after(&self, id: &mut String) -> String {
        let seen = id.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('-')?.parse().ok());
        let seen = seen.filter(|seen| self.rows.can_resume_from(*seen));
        let before = std::mem::replace(id, format!("{}-{}", self.name, self.rows.version()));
        let event = |name, id: &str, data| format!("event: {name}\nid: {id}\ndata: {data}\n\n");
        if seen.is_none() {
            return event("snapshot", id, self.rows.changes_since(None, |_| true));
        }
        let change = event("change", id, self.rows.changes_since(seen, |section| section != "history"));
        match self.rows.changes_since(seen, |section| section == "history") {
            nothing if nothing == "{}" => change,
            // Send the history under the old id, so that a client that disconnects between the two events
            // still receives the second after reconnecting.
            history => event("history", &before, history) + &change,
        }
    }
}

/// Returns the datanode fields that the overview page shows, named as in `/nodes`. Empty fields are omitted.
fn datanode(entry: Entry<'_>) -> Value {
    let Entry { node, state, .. } = entry;
    let writers = state.writers.iter().map(|it| json!({ "region_id": it.region_id, "writer": it.writer }));
    let name = name_of(node);
    let fields = [
        ("node_id", json!(node.node_id)),
        ("node_name", json!(name)),
        ("cluster_id", json!(node.cluster_id)),
        ("host", json!(entry.host())),
        ("zone", json!(node.zone)),
        ("state", json!(state.state)),
        ("duty", json!(node.duty)),
        ("regions", json!(node.regions)),
        ("regions_writable", json!(node.regions_writable)),
        ("silent_since", json!(Timestamp(state.silent_since_ms))),
        ("restarting_ms", json!(Some(node.restarting_ms).filter(|ms| *ms > 0))),
        ("failure", json!(state.failure)),
        ("fault", json!(fault_name(node))),
        ("problem", json!(node.problem)),
        ("max_regions", json!(Some(node.max_regions).filter(|limit| *limit > 0))),
        ("followers", json!((node.followers > 0).then_some(node.followers))),
        ("followers_warm", json!((node.followers > 0).then_some(node.followers_warm))),
        ("writers", writers.collect()),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null() && value != "" && *value != json!([])).collect()
}

/// Returns the data of a `snapshot` event, for a browser that polls because it could not open a stream.
pub fn snapshot(console: &Console, ids: IdFormat) -> String {
    with_page(console, ids, |page| page.rows.changes_since(None, |_| true))
}

struct Reader {
    console: Arc<Console>,
    connection: Arc<Connection>,
    ids: IdFormat,
    last_id: String,
    sources: PageSources,
    keep_alive: Interval,
    _place: OwnedSemaphorePermit,
}

/// Opens an event stream that resumes after the event `last_id`.
pub fn open(
    console: Arc<Console>,
    connection: Arc<Connection>,
    ids: IdFormat,
    last_id: &str,
) -> Result<Response, Error> {
    let crowded = |_| {
        Error::too_many_readers(format!(
            "this console is already serving its limit of {MAX_STREAMS} streams. Poll /api/v1/overview instead"
        ))
    };
    let _place = Arc::clone(&console.streams.permits).try_acquire_owned().map_err(crowded)?;
    let mut keep_alive = tokio::time::interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (sources, last_id) = (PageSources::subscribe(&console), last_id.to_owned());
    let messages =
        unfold(Reader { console, connection, ids, last_id, sources, keep_alive, _place }, Reader::next);
    // Without `x-accel-buffering: no`, nginx would buffer the stream.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(messages)).into_response())
}

impl Reader {
    /// Waits for the next message of the stream. Called once the connection has accepted the previous
    /// message.
    async fn next(mut self) -> Option<(Result<String, Infallible>, Reader)> {
        self.connection.end_after(SLOW_READER_TIMEOUT);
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
        self.connection.end_after(SLOW_READER_TIMEOUT);
        Some((Ok(message), self))
    }
}
