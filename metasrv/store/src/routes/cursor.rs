//! Builds the messages of a route watch. A client has no queue, only a cursor into the route table.
//!
//! | stage | sends | next stage |
//! | --- | --- | --- |
//! | snapshot | the routes in region id order, each in its state at the time of sending | catch-up |
//! | catch-up | the current state of each route that changed since the snapshot started | live, after a message with `complete` |
//! | live | every change in order, with its revision | |
//!
//! If the ring has evicted a client's next change, or the table starts a new era, the client gets a new
//! snapshot on the same stream. If that happens during a snapshot, the stream ends, because the client could
//! not distinguish the two snapshots.
//!
//! **Revisions.** The messages of an incomplete snapshot have revision 0, so a client that resumes from one
//! starts over. Every later message carries the revision up to which the client has all changes. That
//! revision never covers a partly sent transaction.

use std::collections::BTreeSet;

use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Route, WatchRoutesResponse};

use super::entries::Entry;
use super::ring::RouteDelta;
use super::table::{RouteTableState, unsigned};

/// Maximum number of routes in one watch message, about 60 KB, plus 40 KB for each follower per region.
pub const MAX_ROUTES_PER_MESSAGE: usize = 1_000;

/// How a client's route watch starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamStart {
    /// The watch continues from the client's last revision.
    Resumed,
    /// The watch starts with a snapshot of all routes.
    Snapshot,
}

/// The result of advancing a client's route watch.
#[derive(Clone, PartialEq, Debug)]
pub enum NextMessage {
    /// A message to send to the client.
    Message(WatchRoutesResponse),
    /// There is nothing to send at the moment.
    Nothing,
    /// The client's snapshot cannot be completed. The client must start over on a new stream.
    FellBehind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Sending the routes of the regions above `after`. The changes from sequence number `since` on follow.
    Snapshot { after: Option<u64>, since: u64 },
    /// Sending the current state of the routes that changed from sequence number `next` on.
    CatchUp { next: u64 },
    /// Sending each change from sequence number `next` on.
    Live { next: u64 },
}

/// A client's position in its route watch.
#[derive(Clone, PartialEq, Debug)]
pub struct Cursor {
    cluster: ClusterId,
    era: u64,
    stage: Stage,
    /// Revision up to which the client has received all changes.
    revision: i64,
    /// Whether the client has received a message with `complete` set.
    sent_complete: bool,
    /// Number of times that the stream restarted with a new snapshot.
    snapshot_restarts: u64,
    /// When the client's request arrived.
    pub(super) began_at: BootTime,
}

impl RouteTableState {
    /// Returns a cursor for a client that has all routes up to revision `after` of `installation`. `after`
    /// exceeds the table's revision only if the store was rolled back.
    pub fn begin(&self, cluster: ClusterId, after: i64, installation: u64) -> (Cursor, StreamStart) {
        let is_known = after > 0 && after <= self.held && installation == self.installation;
        let next = self.ring.after(after).filter(|_| is_known);
        let (stage, beginning) = match next {
            Some(next) => (Stage::Live { next }, StreamStart::Resumed),
            None => (self.whole_snapshot(), StreamStart::Snapshot),
        };
        let revision = if is_known { after } else { 0 };
        (
            Cursor {
                cluster,
                era: self.era,
                stage,
                revision,
                sent_complete: false,
                snapshot_restarts: 0,
                began_at: BootTime::default(),
            },
            beginning,
        )
    }

    /// Returns whether a client still needs a snapshot or a change. A client may be waiting for a revision,
    /// so a later revision counts as a change.
    pub fn has_updates(&self, cursor: &Cursor) -> bool {
        cursor.stage != Stage::Live { next: self.ring.head() } || cursor.revision < self.revision
    }

    fn whole_snapshot(&self) -> Stage {
        Stage::Snapshot { after: None, since: self.ring.head() }
    }

    /// Returns the next message for a client, and advances its cursor.
    pub fn advance(&self, cursor: &mut Cursor) -> NextMessage {
        let needs = match cursor.stage {
            Stage::Snapshot { since, .. } => since,
            Stage::CatchUp { next } | Stage::Live { next } => next,
        };
        if cursor.era != self.era || needs < self.ring.first() {
            if !matches!(cursor.stage, Stage::Live { .. }) {
                return NextMessage::FellBehind;
            }
            if cursor.era != self.era {
                cursor.revision = 0;
            }
            (cursor.era, cursor.stage) = (self.era, self.whole_snapshot());
            (cursor.sent_complete, cursor.snapshot_restarts) =
                (false, cursor.snapshot_restarts.saturating_add(1));
        }
        match cursor.stage {
            Stage::Snapshot { after, since } => NextMessage::Message(self.snapshot(cursor, after, since)),
            Stage::CatchUp { next } => NextMessage::Message(self.catch_up(cursor, next)),
            Stage::Live { next } => self.live(cursor, next),
        }
    }

    /// Returns the next message for a client, or a keep-alive message if there is nothing to send.
    pub fn advance_or_keep_alive(&self, cursor: &mut Cursor) -> NextMessage {
        match self.advance(cursor) {
            NextMessage::Nothing => {}
            next => return next,
        }
        cursor.revision = cursor.revision.max(self.revision);
        NextMessage::Message(WatchRoutesResponse {
            revision: unsigned(cursor.revision),
            installation: self.installation,
            complete: true,
            ..WatchRoutesResponse::default()
        })
    }

    fn snapshot(&self, cursor: &mut Cursor, after: Option<u64>, since: u64) -> WatchRoutesResponse {
        let mut changed = Vec::new();
        let mut last = None;
        for (region, entry) in self.routes.after(after) {
            let Some(route) = self.route_to_proto(cursor.cluster, region, &entry) else { continue };
            if changed.len() == MAX_ROUTES_PER_MESSAGE {
                // The message is full, and at least one more route follows.
                cursor.stage = Stage::Snapshot { after: last, since };
                return self.part_of_snapshot(changed, Vec::new());
            }
            last = Some(region);
            changed.push(route);
        }
        cursor.stage = Stage::CatchUp { next: since };
        let part = self.part_of_snapshot(changed, Vec::new());
        if since == self.ring.head() { self.completed(cursor, part) } else { part }
    }

    fn catch_up(&self, cursor: &mut Cursor, next: u64) -> WatchRoutesResponse {
        let changes = self.ring.from(next).into_iter().flatten().take(MAX_ROUTES_PER_MESSAGE);
        let mut until = next;
        let mut regions = BTreeSet::new();
        for (number, change) in changes {
            until = number.saturating_add(1);
            if self.is_in_cluster(cursor.cluster, change) {
                regions.insert(change.region);
            }
        }
        let (mut changed, mut dropped) = (Vec::new(), Vec::new());
        for region in regions {
            match self
                .routes
                .get(RegionId(region))
                .and_then(|entry| self.route_to_proto(cursor.cluster, region, &entry))
            {
                Some(route) => changed.push(route),
                None => dropped.push(region),
            }
        }
        cursor.stage = Stage::CatchUp { next: until };
        let part = self.part_of_snapshot(changed, dropped);
        if until == self.ring.head() { self.completed(cursor, part) } else { part }
    }

    fn part_of_snapshot(&self, changed: Vec<Route>, dropped: Vec<u64>) -> WatchRoutesResponse {
        WatchRoutesResponse {
            revision: 0,
            installation: self.installation,
            snapshot: true,
            complete: false,
            changed,
            dropped_region_ids: dropped,
            ..WatchRoutesResponse::default()
        }
    }

    fn completed(&self, cursor: &mut Cursor, part: WatchRoutesResponse) -> WatchRoutesResponse {
        cursor.stage = Stage::Live { next: self.ring.head() };
        cursor.revision = cursor.revision.max(self.revision);
        cursor.sent_complete = true;
        WatchRoutesResponse { revision: unsigned(cursor.revision), complete: true, ..part }
    }

    fn live(&self, cursor: &mut Cursor, next: u64) -> NextMessage {
        let mut told = ChangeBatch::default();
        let mut until = next;
        for (number, change) in self.ring.from(next).into_iter().flatten() {
            if !self.is_in_cluster(cursor.cluster, change) {
                until = number.saturating_add(1);
                continue;
            }
            if !told.try_push(self, cursor.cluster, change) {
                break;
            }
            until = number.saturating_add(1);
        }
        cursor.stage = Stage::Live { next: until };
        let complete = until == self.ring.head();
        let known = match self.ring.get(until) {
            // The client has all changes only up to the revision before the next unsent change.
            Some(next) => next.revision.saturating_sub(1).min(self.revision),
            None => self.revision,
        };
        if told.is_empty() && (!complete || cursor.sent_complete) {
            return NextMessage::Nothing;
        }
        cursor.revision = cursor.revision.max(known);
        cursor.sent_complete |= complete;
        NextMessage::Message(WatchRoutesResponse {
            revision: unsigned(cursor.revision),
            installation: self.installation,
            snapshot: false,
            complete,
            changed: told.changed,
            dropped_region_ids: told.dropped,
            ..WatchRoutesResponse::default()
        })
    }
}

impl Cursor {
    /// Returns the number of times that this stream restarted with a new snapshot.
    pub fn snapshot_restarts(&self) -> u64 {
        self.snapshot_restarts
    }
}

/// The route changes of one watch message. Clients apply `dropped` after `changed`.
#[derive(Default)]
struct ChangeBatch {
    changed: Vec<Route>,
    dropped: Vec<u64>,
}

impl ChangeBatch {
    /// Adds a change to the message. Returns false if the message is full, or if it already drops the region,
    /// so that the client would apply the two in the wrong order.
    fn try_push(&mut self, board: &RouteTableState, cluster: ClusterId, change: &RouteDelta) -> bool {
        if self.changed.len().saturating_add(self.dropped.len()) >= MAX_ROUTES_PER_MESSAGE
            || (!change.dropped && self.dropped.contains(&change.region))
        {
            return false;
        }
        let RouteDelta { revision, region, epoch, node, label, dropped } = *change;
        if dropped {
            self.dropped.push(region);
        } else {
            self.changed.extend(board.route_to_proto(
                cluster,
                region,
                &Entry { epoch, revision, node, label },
            ));
        }
        true
    }

    fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.dropped.is_empty()
    }
}
