//! The route table: every replica's cache of all routes, which it streams to watching clients.
//! `docs/build/protocol.md` describes the guarantees.
//!
//! The table has its own watch, separate from the mirror's. A replica gives up its mirror when it becomes the
//! leader, but keeps its route table, so a leader change does not affect clients. The cost is a second event
//! stream for the same keys.
//!
//! | the client connects | it receives |
//! | --- | --- |
//! | with no revision, or one of another installation or lineage | a snapshot |
//! | with a revision that the ring of recent changes covers | every later change |
//! | with an older revision | a snapshot |
//! | with a revision that the table has not reached | nothing until the table catches up, for at most 2.5 s |
//! | with a revision above the store's, as read after it connected | a snapshot, because the store was rolled back |
//! | to a table that the store has not confirmed for 3 s | the routes that it lacks, with their age. Then the stream ends, because another replica may be more current |

pub mod addresses;
pub mod cursor;
pub mod embedded;
pub mod entries;
pub mod labels;
mod placements;
pub mod ring;
pub mod table;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{KeyspaceRecord, ListKeyspacesResponse, LocateResponse};
use metasrv_proto::key::place;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use crate::lineage::StoreIdentity;
use crate::schema::keys::Keys;
use crate::schema::keyspace::keyspace_to_proto;
use crate::store::Record;
use crate::store::reflector::{
    Event, Load, OutOfOrder, ReflectorSource, ReflectorTarget, RestartBackoff, list_and_watch,
};
use cursor::{Cursor, NextMessage, StreamStart};
use table::{Listing, RouteTableState, unsigned};

/// Routes are stale if the store has not answered for this long. Its revision is read every second, and a broken watch is
/// replaced within milliseconds.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// Time that a client waits for the route table to reach its revision, or for proof that the store is below
/// it. The proof needs a read of the store's revision, which happens once per second.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A replica's cache of all routes, which serves lookups and route watches. Clones are cheap and share the
/// cache.
#[derive(Clone)]
pub struct RouteTable {
    shared: Arc<RouteTableInner>,
}

struct RouteTableInner {
    keys: Keys,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    /// The routes. Write-locked for one update, and read-locked to build one message.
    table: RwLock<RouteTableState>,
    sync_status: Mutex<SyncStatus>,
    /// Signals that there may be new routes to send to clients.
    changed: watch::Sender<()>,
    /// Signals that the table's revision advanced, or that the store's revision was read.
    progress: watch::Sender<()>,
    identity: OnceLock<Arc<StoreIdentity>>,
}

/// The state of the route table's synchronization with the store.
struct SyncStatus {
    /// Whether a watch is keeping the table current.
    is_watching: bool,
    /// When the store last answered a list or a read of its revision.
    answered_at: BootTime,
    /// When the latest list ended. The table knows nothing of the store's history before that.
    listed_at: BootTime,
    /// The latest revision read from the store, and the start time of that read.
    store: Option<(i64, BootTime)>,
}

/// The reason why this replica cannot serve routes. The client should try another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    /// The routes are not loaded yet, or this replica cannot reach the store.
    #[error("this replica has lost its watch on the store; try another replica")]
    Disconnected,
    /// The route table did not reach the client's revision in time.
    #[error("this replica's routes are older than those that the client already has; try another replica")]
    Behind,
}

impl RouteTable {
    /// Creates an empty route table. [`sync_routes`] fills it.
    pub fn new(keys: Keys, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> RouteTable {
        let now = clock.now();
        let standing = SyncStatus { is_watching: false, answered_at: now, listed_at: now, store: None };
        let shared = RouteTableInner {
            keys,
            clock,
            metrics,
            table: RwLock::default(),
            sync_status: Mutex::new(standing),
            changed: watch::channel(()).0,
            progress: watch::channel(()).0,
            identity: OnceLock::new(),
        };
        RouteTable { shared: Arc::new(shared) }
    }

    /// Makes the table report its installation to `identity`, and send the lineage to clients.
    #[must_use]
    pub fn with_identity(self, identity: Arc<StoreIdentity>) -> RouteTable {
        self.shared.identity.get_or_init(|| identity);
        self
    }

    fn derive_lineage(&self, table: &mut RouteTableState) {
        if let Some(identity) = self.shared.identity.get() {
            table.lineage = identity.set_watched(table.installation, table.restore_nonce).lineage;
        }
    }

    /// Returns the lineage of the routes, or 0 before they are loaded.
    pub fn lineage(&self) -> u64 {
        self.read().lineage
    }

    /// Returns a cursor for a client that has all routes up to revision `after` of `installation`. Waits if
    /// the table has not reached that revision.
    ///
    /// # Errors
    /// [`NotReady`] if the table is behind or disconnected. Another replica may be more current.
    pub async fn begin(
        &self,
        cluster: ClusterId,
        after: u64,
        installation: u64,
    ) -> Result<(Cursor, StreamStart), NotReady> {
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        let asked_at = self.shared.clock.now();
        let mut progress = self.shared.progress.subscribe();
        let begun = async {
            loop {
                progress.borrow_and_update();
                if let Some((mut cursor, start)) = self.try_begin(cluster, after, installation, asked_at) {
                    cursor.began_at = asked_at;
                    return Ok((cursor, start));
                }
                if self.age().is_some() && self.read().installation != 0 {
                    return Err(NotReady::Disconnected);
                }
                // This cannot fail, because `self` owns the sender.
                progress.changed().await.map_err(|_| NotReady::Disconnected)?;
            }
        };
        let begun = tokio::time::timeout(CATCH_UP_TIMEOUT, begun).await;
        begun.unwrap_or_else(|_| {
            Err(if self.with_sync_status(|it| it.is_watching) {
                NotReady::Behind
            } else {
                NotReady::Disconnected
            })
        })
    }

    fn try_begin(
        &self,
        cluster: ClusterId,
        after: i64,
        installation: u64,
        asked_at: BootTime,
    ) -> Option<(Cursor, StreamStart)> {
        let read = self.with_sync_status(|standing| standing.store);
        let board = self.read();
        // There is no installation, and so there are no routes, until the first leader has started.
        if board.installation == 0 {
            return None;
        }
        let is_proven_wrong = read.is_some_and(|(store, read_at)| store < after && read_at >= asked_at);
        let reached = installation != board.installation || after <= board.held || is_proven_wrong;
        reached.then(|| board.begin(cluster, after, installation))
    }

    /// Returns whether the client at `cursor` still needs a snapshot or a change.
    pub fn has_updates(&self, cursor: &Cursor) -> bool {
        self.read().has_updates(cursor)
    }

    /// Returns the next message for a client, and advances its cursor.
    pub fn advance(&self, cursor: &mut Cursor) -> NextMessage {
        self.next_message(cursor, RouteTableState::advance)
    }

    /// Like [`RouteTable::advance`], but returns a keep-alive message if there is nothing to send.
    pub fn advance_or_keep_alive(&self, cursor: &mut Cursor) -> NextMessage {
        self.next_message(cursor, RouteTableState::advance_or_keep_alive)
    }

    fn next_message(
        &self,
        cursor: &mut Cursor,
        advance: fn(&RouteTableState, &mut Cursor) -> NextMessage,
    ) -> NextMessage {
        let (age_ms, table) = (self.age_ms(), self.read());
        let mut next = advance(&table, cursor);
        if let NextMessage::Message(message) = &mut next {
            let (listed_at, answered_at) = self.with_sync_status(|it| (it.listed_at, it.answered_at));
            let millis = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
            (message.age_ms, message.lineage) = (age_ms, table.lineage);
            message.listed_ms_ago = unsigned(millis(self.shared.clock.now().since(listed_at))).max(1);
            message.confirmed_after_ms = millis(answered_at.since(cursor.began_at))
                .saturating_sub(millis(cursor.began_at.since(answered_at)));
        }
        next
    }

    /// Returns all keyspaces, or the keyspace `name` with its routes, and the table's revision.
    ///
    /// # Errors
    /// [`NotReady`] if the routes are not loaded yet. Also if they are stale and lack the keyspace, which may
    /// have been created since.
    pub fn keyspaces(&self, name: Option<&str>) -> Result<ListKeyspacesResponse, NotReady> {
        let (board, age_ms) = self.loaded(name)?;
        let is_wanted = |of: &str| name.is_none_or(|name| name == of);
        let (mut keyspaces, mut routes) = (Vec::new(), Vec::new());
        for (of, record) in board.keyspaces.iter().filter(|(of, _)| is_wanted(of)) {
            let regions: Vec<RegionId> = board.by_key.regions(record.id).map(RegionId).collect();
            keyspaces.push(keyspace_to_proto(of, record, regions.len()));
            if name.is_some() {
                routes.extend(regions.into_iter().filter_map(|region| board.route_of(region)));
            }
        }
        Ok(ListKeyspacesResponse { revision: unsigned(board.revision), keyspaces, routes, age_ms })
    }

    /// Returns the names of all keyspaces, or none if the routes are not loaded.
    pub fn keyspace_names(&self) -> Vec<String> {
        self.loaded(None).map(|(table, _)| table.keyspaces.keys().cloned().collect()).unwrap_or_default()
    }

    /// Returns the route of each key's region, or `None` if the keyspace does not exist. A key gets an empty
    /// route if the keyspace is incomplete and no region covers the key.
    ///
    /// # Errors
    /// Same as [`RouteTable::keyspaces`].
    pub fn locate(&self, keyspace: &str, keys: &[Vec<u8>]) -> Result<Option<LocateResponse>, NotReady> {
        let (board, age_ms) = self.loaded(Some(keyspace))?;
        let Some(KeyspaceRecord { id, hashed, .. }) = board.keyspaces.get(keyspace) else {
            return Ok(None);
        };
        let find = |key: &Vec<u8>| board.by_key.find(*id, &place(key, *hashed)).map(RegionId);
        let routes =
            keys.iter().map(|key| find(key).and_then(|region| board.route_of(region)).unwrap_or_default());
        Ok(Some(LocateResponse { revision: unsigned(board.revision), routes: routes.collect(), age_ms }))
    }

    /// Waits briefly until the routes are loaded, because a replica may become the leader before that.
    pub async fn wait_until_loaded(&self) {
        let mut progress = self.shared.progress.subscribe();
        let is_read = || self.read().installation != 0;
        let read = async { while !is_read() && progress.changed().await.is_ok() {} };
        // After a timeout, the caller's lookup reports that the routes are not loaded.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, read).await;
    }

    /// Returns the table and its age in milliseconds, if it can answer a query about this keyspace.
    fn loaded(
        &self,
        keyspace: Option<&str>,
    ) -> Result<(RwLockReadGuard<'_, RouteTableState>, u64), NotReady> {
        let (age_ms, board) = (self.age_ms(), self.read());
        let may_be_newer = age_ms > 0 && keyspace.is_some_and(|name| !board.keyspaces.contains_key(name));
        if board.installation == 0 || may_be_newer {
            Err(NotReady::Disconnected)
        } else {
            Ok((board, age_ms))
        }
    }

    /// Returns a receiver that is notified whenever there may be new routes to send to clients.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    /// Returns the time since the store last responded, or `None` if the routes are not stale.
    pub fn age(&self) -> Option<Duration> {
        let age = self.shared.clock.now().since(self.with_sync_status(|standing| standing.answered_at));
        (age > STALE_AFTER).then_some(age)
    }

    fn age_ms(&self) -> u64 {
        self.age().map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the replica's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    fn set_watching(&self, kept: bool) {
        self.with_sync_status(|standing| standing.is_watching = kept);
    }

    fn with_sync_status<T>(&self, look: impl FnOnce(&mut SyncStatus) -> T) -> T {
        look(&mut self.shared.sync_status.lock())
    }

    fn read(&self) -> RwLockReadGuard<'_, RouteTableState> {
        // A panic during an update ends the sync task, and with it the replica.
        self.shared.table.read()
    }
}

/// Keeps the route table current with repeated list-and-watch rounds. Never returns.
pub async fn sync_routes(board: RouteTable, source: Arc<dyn ReflectorSource>) {
    let mut pauses = RestartBackoff::new();
    loop {
        let began = board.now();
        let end = list_and_watch(&board, source.as_ref()).await;
        board.set_watching(false);
        board.shared.metrics.route_board_restarts.with_label_values(&[end.name()]).inc();
        if end.should_rotate_endpoint() {
            source.rotate_endpoint();
        }
        tracing::debug!(reason = end.name(), revision = ?board.revision(), "restarting the route table");
        tokio::time::sleep(pauses.next_delay(board.now().since(began))).await;
    }
}

/// A list on its way into the route table.
struct RouteLoad<'a> {
    board: &'a RouteTable,
    listing: Listing,
}

impl Load for RouteLoad<'_> {
    fn add(&mut self, records: &[Record]) {
        self.listing.add(&self.board.read(), &self.board.shared.keys, records);
    }

    fn finish(self: Box<Self>, revision: i64, _as_of: BootTime) {
        let RouteLoad { board, listing } = *self;
        let (set_back, regions) = {
            let mut table = board.shared.table.write();
            let set_back = table.finish(listing, revision);
            board.derive_lineage(&mut table);
            board.with_sync_status(|standing| standing.listed_at = board.now());
            (set_back, table.routes.count())
        };
        if set_back {
            tracing::warn!(revision, "the store was rolled back; sending all routes to every client again");
        }
        tracing::debug!(revision, regions, "loaded the route table");
        let now = board.now();
        board.with_sync_status(|standing| (standing.is_watching, standing.answered_at) = (true, now));
        board.shared.changed.send_replace(());
        board.shared.progress.send_replace(());
        board.report();
    }
}

impl ReflectorTarget for RouteTable {
    fn name(&self) -> &'static str {
        "route table"
    }

    fn is_overloaded(&self) -> bool {
        self.shared.metrics.lags.is_cluster_overloaded()
    }

    fn now(&self) -> BootTime {
        self.shared.clock.now()
    }

    fn load(&self) -> Box<dyn Load + '_> {
        Box::new(RouteLoad { board: self, listing: Listing::default() })
    }

    fn apply(&self, events: &[Event]) -> Result<bool, OutOfOrder> {
        let changes = {
            let mut board = self.shared.table.write();
            let before = (board.installation, board.restore_nonce);
            let applied = board.apply(&self.shared.keys, events);
            if (board.installation, board.restore_nonce) != before {
                self.derive_lineage(&mut board);
            }
            applied?
        };
        // Wake clients only for route changes. Node leases change constantly, and do not concern them.
        if changes > 0 {
            self.shared.changed.send_replace(());
            self.shared.metrics.route_changes.inc_by(u64::try_from(changes).unwrap_or(0));
        }
        self.shared.progress.send_replace(());
        self.report();
        Ok(true)
    }

    fn revision(&self) -> Option<i64> {
        Some(self.read().held)
    }

    fn confirm(&self, revision: i64, asked_at: BootTime) {
        self.with_sync_status(|standing| {
            standing.store = Some((revision, asked_at));
            standing.answered_at = standing.answered_at.max(asked_at);
        });
        self.shared.progress.send_replace(());
    }

    fn report(&self) {
        let revision = unsigned(self.read().revision);
        self.shared.metrics.route_board_revision.set(i64::try_from(revision).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests;
