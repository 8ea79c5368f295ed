//! The `Routes` gRPC service. Each watcher has one task, a cursor into the route table, and at most one
//! queued message.
//!
//! A watcher that stops reading loses its stream and must resume, so nothing accumulates. A keep-alive
//! message every second confirms that the route table is current. A replica with a stale table sends the
//! missing routes with their age, then closes the stream. A client that ignores the age therefore still moves
//! to a current replica.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_core::id::ClusterId;
use metasrv_proto::admin::routes_server::Routes;
use metasrv_proto::admin::{WatchRoutesRequest, WatchRoutesResponse};
use metasrv_store::routes::RouteTable;
use metasrv_store::routes::cursor::{Cursor, NextMessage, StreamStart};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Maximum number of route watchers per replica. Each can hold one queued 60 KB message and as much in its
/// connection, 120 MB in total.
const MAX_WATCHERS: usize = 1_024;

/// Time after which a watcher that does not read loses its stream.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between keep-alive messages. A client abandons a replica after missing three of them.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Implements the `Routes` gRPC service.
pub struct RoutesService {
    table: RouteTable,
    permits: Arc<Semaphore>,
    closing: watch::Receiver<bool>,
}

type UpdateSender = mpsc::Sender<Result<WatchRoutesResponse, Status>>;

impl RoutesService {
    /// Creates the service for this replica's route table. All streams end when `closing` becomes true.
    pub fn new(board: RouteTable, closing: watch::Receiver<bool>) -> RoutesService {
        RoutesService { table: board, permits: Arc::new(Semaphore::new(MAX_WATCHERS)), closing }
    }
}

fn count_watch(board: &RouteTable, began: &str) {
    board.metrics().route_watches.with_label_values(&[began]).inc();
}

fn stale_status(age: Duration) -> Status {
    let age = format_duration(age);
    Status::unavailable(format!(
        "this replica has lost its watch on the store, and its routes are {age} old; use another replica"
    ))
}

#[tonic::async_trait]
impl Routes for RoutesService {
    type WatchStream = Pin<Box<dyn futures_util::Stream<Item = Result<WatchRoutesResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let Ok(place) = Arc::clone(&self.permits).try_acquire_owned() else {
            count_watch(&self.table, "refused");
            return Err(Status::resource_exhausted(format!(
                "this replica already serves {MAX_WATCHERS} route watchers; use another replica"
            )));
        };
        let (updates, receiver) = mpsc::channel(1);
        let watcher = RouteWatcher { table: self.table.clone(), updates, closing: self.closing.clone() };
        // The task ends at shutdown, or when the client disconnects and tonic drops the receiver.
        tokio::spawn(watcher.run(request.into_inner(), place));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Serves one route watch stream.
struct RouteWatcher {
    table: RouteTable,
    updates: UpdateSender,
    closing: watch::Receiver<bool>,
}

impl RouteWatcher {
    async fn run(self, request: WatchRoutesRequest, _place: OwnedSemaphorePermit) {
        let watchers = &self.table.metrics().route_watchers;
        watchers.inc();
        let mut closing = self.closing.clone();
        let end = tokio::select! {
            biased;
            // The sender is dropped only at shutdown, so an error also ends the stream.
            _ = closing.wait_for(|closing| *closing) => Some(Status::unavailable("this replica is shutting down")),
            () = self.updates.closed() => None,
            end = self.serve(request) => end,
        };
        if let Some(status) = end {
            // The final status is best effort: the client may be gone or not reading.
            let _ = tokio::time::timeout(WRITE_TIMEOUT, self.updates.send(Err(status))).await;
        }
        watchers.dec();
    }

    /// Sends route updates until the stream must end. Returns the final status, or `None` if the client
    /// cannot receive one.
    async fn serve(&self, request: WatchRoutesRequest) -> Option<Status> {
        let WatchRoutesRequest { cluster_id, after_revision, installation, lineage } = request;
        let after_revision = if lineage == 0 || lineage == self.table.lineage() { after_revision } else { 0 };
        // Subscribe before the first read, so that no change is missed.
        let mut changed = self.table.subscribe();
        let begun = self.table.begin(ClusterId(cluster_id), after_revision, installation).await;
        let mut cursor = match begun {
            Ok((cursor, beginning)) => {
                let began = match beginning {
                    StreamStart::Resumed => "resumed",
                    StreamStart::Snapshot => "snapshot",
                };
                count_watch(&self.table, began);
                cursor
            }
            Err(unready) => {
                count_watch(&self.table, "refused");
                return Some(Status::unavailable(unready.to_string()));
            }
        };
        if let Some(age) = self.table.age() {
            // Send stale routes only if there are changes. A plain gRPC client may treat any complete message as
            // current.
            if self.table.has_updates(&cursor)
                && let Err(end) = self.send_pending(&mut cursor).await
            {
                return end;
            }
            return Some(stale_status(age));
        }
        let mut signs = interval(KEEPALIVE_INTERVAL);
        signs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        signs.reset();
        loop {
            changed.borrow_and_update();
            if let Err(end) = self.send_pending(&mut cursor).await {
                return end;
            }
            tokio::select! {
                biased;
                _ = signs.tick() => {
                    if let Some(age) = self.table.age() {
                        return Some(stale_status(age));
                    }
                    if let Err(end) = self.send_next(&mut cursor, RouteTable::advance_or_keep_alive).await {
                        return end;
                    }
                }
                _ = changed.changed() => {}
            }
        }
    }

    async fn send_pending(&self, cursor: &mut Cursor) -> Result<(), Option<Status>> {
        while self.send_next(cursor, RouteTable::advance).await? {}
        Ok(())
    }

    /// Sends the next message, if any, and returns whether there was one. An error ends the stream.
    async fn send_next(
        &self,
        cursor: &mut Cursor,
        next: impl Fn(&RouteTable, &mut Cursor) -> NextMessage,
    ) -> Result<bool, Option<Status>> {
        let snapshots = cursor.snapshot_restarts();
        let message = match next(&self.table, cursor) {
            NextMessage::Message(message) => message,
            NextMessage::Nothing => return Ok(false),
            NextMessage::FellBehind => {
                return Err(Some(Status::aborted(
                    "too many routes changed while the snapshot was sent; restart the watch",
                )));
            }
        };
        if cursor.snapshot_restarts() > snapshots {
            count_watch(&self.table, "again");
        }
        match tokio::time::timeout(WRITE_TIMEOUT, self.updates.send(Ok(message))).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(_)) => Err(None),
            Err(_) => {
                tracing::debug!("closing a route stream whose client does not read");
                Err(None)
            }
        }
    }
}
