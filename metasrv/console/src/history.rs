//! A cache of the latest events, shared by all browsers and grouped by cause. The store is polled only while
//! the leader is allocating new event ids.
//!
//! While the console is idle, only a few events are kept. They are enough to show what happened last if etcd
//! is down when a user opens the console.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::{Event, ListEventsRequest};
use metasrv_report::event::{EventCursor, MAX_REORDER_DELAY};
use metasrv_report::groups::{self, GroupRow};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::activity::ActivityTracker;
use super::error::Error;
use super::state::Console;
use super::view::View;
use super::watcher::{REPLICA_TIMEOUT, with_timeout};

/// Maximum number of events requested in one `ListEvents` call.
pub const EVENT_BATCH_SIZE: u32 = 10_000;

/// Polling rate and size limits of the event cache.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HistoryLimits {
    /// Interval between two reads of the event log.
    interval: Duration,
    /// Maximum number of event ids that a read goes back.
    max_lookback: u64,
    /// Maximum number of events kept in the cache.
    max_events: usize,
}

/// Limits while the console is in use. Holds the events from losing five datanodes of 10,000 regions each, in
/// about 15 MB.
const ACTIVE_LIMITS: HistoryLimits =
    HistoryLimits { interval: Duration::from_millis(500), max_lookback: u64::MAX, max_events: 50_000 };
const IDLE_LIMITS: HistoryLimits =
    HistoryLimits { interval: Duration::from_secs(5), max_lookback: 32, max_events: 500 };

/// A group of events that share one cause.
pub struct Group {
    /// The id of the group's first event, and the group's index among the groups with that id. The key is the
    /// same on every replica.
    pub key: (u64, u64),
    /// Summary of the group for display.
    pub row: GroupRow,
    /// The events of the group, oldest first.
    pub events: Vec<Arc<Event>>,
}

/// A snapshot of the cached event log.
#[derive(Clone, Default)]
pub struct HistorySnapshot {
    /// The event groups, oldest first.
    pub groups: Arc<Vec<Group>>,
    /// Whether older events were omitted.
    pub is_partial: bool,
    /// The error of the last read, if it failed. Newer events may then be missing.
    pub error: Option<String>,
    /// Whether a read has been attempted since the console came into use.
    pub is_ready: bool,
}

/// The cache of recent events, shared by all requests.
#[derive(Default)]
pub struct History {
    /// The latest snapshot. Updated only when its content changes.
    pub latest: watch::Sender<HistorySnapshot>,
    /// Tracks whether any client is reading the events.
    pub activity: ActivityTracker,
}

impl History {
    /// Returns the cached events. The first call after an idle period waits a bounded time for the cache to
    /// fill.
    pub async fn read(&self) -> HistorySnapshot {
        self.activity.record_request();
        let _ =
            timeout(REPLICA_TIMEOUT * 2, self.latest.subscribe().wait_for(|latest| latest.is_ready)).await;
        self.latest.borrow().clone()
    }
}

#[derive(Default)]
struct Reader {
    events: Vec<Arc<Event>>,
    seen: EventCursor,
    is_partial: bool,
    /// Whether the events have changed since they were last grouped.
    has_changed: bool,
}

/// Keeps the event cache current. Never returns.
pub async fn follow(console: &Console) {
    let history = &console.history;
    let (mut reader, mut effort) = (Reader::default(), IDLE_LIMITS);
    let (mut next_id, mut busy_at, mut installation) = (0, Instant::now(), None);
    while let Ok(view) = console.wait_for_view(|_| true).await {
        let is_watched = history.activity.is_active();
        let wanted = if is_watched { ACTIVE_LIMITS } else { IDLE_LIMITS };
        let present = view.survey.leader().map(|leader| leader.installation).or(installation);
        if wanted != effort || present != installation {
            reader = Reader { has_changed: true, ..Reader::default() };
            (effort, installation, busy_at) = (wanted, present, Instant::now());
        }
        // 0 means that there is no leader.
        let told = view.current_fleet().map_or(0, |fleet| fleet.head.next_event_id);
        if told != next_id || told == 0 || history.latest.borrow().error.is_some() {
            (next_id, busy_at) = (told, Instant::now());
        }
        if busy_at.elapsed() <= MAX_REORDER_DELAY && (is_watched || told != 0) {
            let error = reader.read(&view, next_id, effort).await.err().map(|error| error.message);
            let before = history.latest.borrow().clone();
            if error.is_none() && std::mem::take(&mut reader.has_changed) {
                let events = reader.events.clone();
                let groups = Arc::new(
                    tokio::task::spawn_blocking(move || group_events(&events)).await.unwrap_or_default(),
                );
                history.latest.send_replace(HistorySnapshot {
                    groups,
                    is_partial: reader.is_partial,
                    error,
                    is_ready: is_watched,
                });
            } else if (&error, is_watched) != (&before.error, before.is_ready) {
                history.latest.send_replace(HistorySnapshot { error, is_ready: is_watched, ..before });
            }
        }
        drop(view);
        tokio::select! {
            () = sleep(effort.interval) => {}
            () = history.activity.wait_until_active(), if !is_watched => {}
        }
    }
}

impl Reader {
    /// Reads new events up to the end of the event log. The leader keeps that log below 32 MiB.
    async fn read(&mut self, view: &View, next_id: u64, effort: HistoryLimits) -> Result<(), Error> {
        let mut after = self.seen.after().max(next_id.saturating_sub(effort.max_lookback));
        self.is_partial |= after > self.seen.after();
        loop {
            let request =
                ListEventsRequest { after, limit: EVENT_BATCH_SIZE, ..ListEventsRequest::default() };
            let part =
                with_timeout(view.nearest()?.operations().list_events(request)).await?.into_inner().events;
            let last = part.last().map(|last| last.id).filter(|last| *last > after);
            let new = self.seen.take_new(part, SystemClock.now());
            if !new.is_empty() {
                self.events.extend(new.into_iter().map(Arc::new));
                self.events.sort_by_key(|event| event.id);
                let surplus = self.events.len().saturating_sub(effort.max_events);
                self.events.drain(..surplus);
                (self.has_changed, self.is_partial) = (true, self.is_partial || surplus > 0);
            }
            let Some(last) = last else { return Ok(()) };
            after = last;
        }
    }
}

fn group_events(events: &[Arc<Event>]) -> Vec<Group> {
    let mut with_id: HashMap<u64, u64> = HashMap::new();
    let group = |events: Vec<&Arc<Event>>| {
        let id = events.first()?.id;
        let key = (id, *with_id.entry(id).and_modify(|count| *count += 1).or_default());
        let row = groups::summarize_group(&events.iter().map(|event| event.as_ref()).collect::<Vec<_>>())?;
        Some(Group { key, row, events: events.into_iter().cloned().collect() })
    };
    groups::group_events(events).into_iter().filter_map(group).collect()
}
