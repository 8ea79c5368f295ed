//! The latest events, read once for all browsers and grouped by cause. The store is read only while the leader gives out ids.
//!
//! While nobody looks, only a few are kept: enough to say what happened last, should etcd be gone when somebody comes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::Clock as _;
use metasrv_proto::admin::{Event, ListEventsRequest};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Console;
use super::attention::Attention;
use super::error::Error;
use super::view::View;
use super::watcher::{SILENCE, in_time};
use crate::clock::SystemClock;
use crate::report::event::{LATE_FOR, Seen};
use crate::report::groups::{self, GroupRow};

/// Events of one answer of a replica.
pub const PART: u32 = 10_000;

/// How closely the history is followed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Effort {
    /// Between two reads.
    pause: Duration,
    /// How many ids a read goes back at most.
    ids: u64,
    /// Events that are kept.
    kept: usize,
}

/// While somebody looks: five datanodes of 10,000 regions can be lost, in about 15 MB.
const WATCHED: Effort = Effort { pause: Duration::from_millis(500), ids: u64::MAX, kept: 50_000 };
const IDLE: Effort = Effort { pause: Duration::from_secs(5), ids: 32, kept: 500 };

/// The events of one cause.
pub struct Group {
    /// The id of its first event, and which of the groups with that id it is. It is the same on every replica.
    pub key: (u64, u64),
    /// What is said of it.
    pub row: GroupRow,
    /// The oldest first.
    pub events: Vec<Arc<Event>>,
}

/// What is known of the history.
#[derive(Clone, Default)]
pub struct Latest {
    /// The oldest first.
    pub groups: Arc<Vec<Group>>,
    /// Older events are left out.
    pub is_partial: bool,
    /// Why newer ones may be missing.
    pub error: Option<String>,
    /// It was read, or that was tried, since somebody began to look.
    pub is_ready: bool,
}

/// See the module.
#[derive(Default)]
pub struct History {
    /// Changes when there is something new.
    pub latest: watch::Sender<Latest>,
    /// Whether somebody reads it.
    pub attention: Attention,
}

impl History {
    /// What is known. The first one to look waits for the store, but not for long.
    pub async fn read(&self) -> Latest {
        self.attention.renew();
        let _ = timeout(SILENCE * 2, self.latest.subscribe().wait_for(|latest| latest.is_ready)).await;
        self.latest.borrow().clone()
    }
}

#[derive(Default)]
struct Reader {
    events: Vec<Arc<Event>>,
    seen: Seen,
    is_partial: bool,
    /// The events differ from those that were grouped last.
    has_changed: bool,
}

/// Never ends.
pub async fn follow(console: &Console) {
    let history = &console.history;
    let (mut reader, mut effort) = (Reader::default(), IDLE);
    let (mut next_id, mut busy_at, mut installation) = (0, Instant::now(), None);
    while let Ok(view) = console.view_that(|_| true).await {
        let is_watched = history.attention.is_on();
        let wanted = if is_watched { WATCHED } else { IDLE };
        let present = view.survey.leader().map(|leader| leader.installation).or(installation);
        if wanted != effort || present != installation {
            reader = Reader { has_changed: true, ..Reader::default() };
            (effort, installation, busy_at) = (wanted, present, Instant::now());
        }
        // 0: there is no leader, or an older one, to say whether something has happened.
        let told = view.current().map_or(0, |fleet| fleet.head.next_event_id);
        if told != next_id || told == 0 || history.latest.borrow().error.is_some() {
            (next_id, busy_at) = (told, Instant::now());
        }
        if busy_at.elapsed() <= LATE_FOR && (is_watched || told != 0) {
            let error = reader.read(&view, next_id, effort).await.err().map(|error| error.message);
            let before = history.latest.borrow().clone();
            if error.is_none() && std::mem::take(&mut reader.has_changed) {
                let events = reader.events.clone();
                let groups =
                    Arc::new(tokio::task::spawn_blocking(move || grouped(&events)).await.unwrap_or_default());
                history.latest.send_replace(Latest {
                    groups,
                    is_partial: reader.is_partial,
                    error,
                    is_ready: is_watched,
                });
            } else if (&error, is_watched) != (&before.error, before.is_ready) {
                history.latest.send_replace(Latest { error, is_ready: is_watched, ..before });
            }
        }
        drop(view);
        tokio::select! {
            () = sleep(effort.pause) => {}
            () = history.attention.on(), if !is_watched => {}
        }
    }
}

impl Reader {
    /// Reads to the end of the history, which the leader keeps below 32 MiB.
    async fn read(&mut self, view: &View, next_id: u64, effort: Effort) -> Result<(), Error> {
        let mut after = self.seen.after().max(next_id.saturating_sub(effort.ids));
        self.is_partial |= after > self.seen.after();
        loop {
            let request = ListEventsRequest { after, limit: PART, ..ListEventsRequest::default() };
            let part = in_time(view.nearest()?.operations().list_events(request)).await?.into_inner().events;
            let last = part.last().map(|last| last.id).filter(|last| *last > after);
            let new = self.seen.take(part, SystemClock.now());
            if !new.is_empty() {
                self.events.extend(new.into_iter().map(Arc::new));
                self.events.sort_by_key(|event| event.id);
                let surplus = self.events.len().saturating_sub(effort.kept);
                self.events.drain(..surplus);
                (self.has_changed, self.is_partial) = (true, self.is_partial || surplus > 0);
            }
            let Some(last) = last else { return Ok(()) };
            after = last;
        }
    }
}

fn grouped(events: &[Arc<Event>]) -> Vec<Group> {
    let mut with_id: HashMap<u64, u64> = HashMap::new();
    let group = |events: Vec<&Arc<Event>>| {
        let id = events.first()?.id;
        let key = (id, *with_id.entry(id).and_modify(|count| *count += 1).or_default());
        let row = groups::row(&events.iter().map(|event| event.as_ref()).collect::<Vec<_>>())?;
        Some(Group { key, row, events: events.into_iter().cloned().collect() })
    };
    groups::grouped(events).into_iter().filter_map(group).collect()
}
