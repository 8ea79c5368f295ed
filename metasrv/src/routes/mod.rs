//! The board of routes: who leads each region, held by every replica all the time, whether it leads or not, and told to
//! every frontend that watches. docs/routes.md says what they can rely on.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the board as it is shared: the loop that keeps it writes, the streams of readers read |
//! | `table.rs` | what is on it, and how a change in the store alters it |
//! | `entries.rs` | the routes in memory |
//! | `ring.rs` | the last changes, in order |
//! | `cursor.rs` | how far a reader was told, and what comes next for it |
//! | `addresses.rs`, `labels.rs` | datanodes and labels as numbers |
//! | `embedded.rs` | a watch on the embedded store |
//!
//! It has a watch of its own, beside that of the mirror. A mirror is given away when its replica begins to lead; a board
//! stays, so that a change of leader is nothing to whoever watches. The price is a second stream of events of the same
//! few keys.
//!
//! | a reader comes | it is told |
//! | --- | --- |
//! | with no revision, or that of another installation | a snapshot |
//! | with a revision that the ring covers | every change after it |
//! | with an older one | a snapshot |
//! | with one that the board has not reached | it waits for the board, up to 2.5 s |
//! | with one that the store itself has not reached, read after it came | a snapshot: the store was set back |
//! | to a board that the store has not confirmed for 3 s | the routes that it lacks, with their age. Then its stream ends: another replica may know more |

pub mod addresses;
pub mod cursor;
pub mod embedded;
pub mod entries;
pub mod labels;
pub mod ring;
pub mod table;

use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{KeyspaceRecord, ListKeyspacesResponse, LocateResponse};
use metasrv_proto::key::place;
use tokio::sync::watch;

use crate::metrics::Metrics;
use crate::schema::keys::Keys;
use crate::schema::keyspace::on_wire;
use crate::store::Page;
use crate::store::reflector::{Event, OutOfOrder, Pauses, ReflectorTarget, Source, list_and_watch};
use cursor::{Beginning, Cursor, Next};
use table::{Table, unsigned};

/// Routes are stale if the store has not answered for this long. Its revision is read every second, and a broken watch is
/// replaced within milliseconds.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// A reader waits so long for the board to reach its revision, or for the proof that the store has not. That takes a
/// read, of which there is one a second.
const PATIENCE: Duration = Duration::from_millis(2_500);

/// The board of one replica. Clones are cheap and share it.
#[derive(Clone)]
pub struct RouteTable {
    shared: Arc<Shared>,
}

struct Shared {
    keys: Keys,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    /// Written for the time of a change, read for that of one message.
    board: RwLock<Table>,
    standing: Mutex<Standing>,
    /// Says that readers may be told something new.
    changed: watch::Sender<()>,
    /// Says that the board has come further, or that the store's revision was read.
    progress: watch::Sender<()>,
}

/// How the board stands to the store.
struct Standing {
    /// A watch is open that keeps it.
    kept: bool,
    /// When the store last answered a list or a read of its revision.
    answered_at: BootTime,
    /// A revision that the store had after an instant.
    store: Option<(i64, BootTime)>,
}

/// Why a reader is sent to another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    /// It was not read yet, or the store cannot be reached from here.
    #[error("this replica has lost its watch on the store; try another one")]
    Disconnected,
    /// It has not reached the reader's revision in time.
    #[error("this replica is behind what another one has already said; try another one")]
    Behind,
}

impl RouteTable {
    /// A board on which there is nothing yet; [`keep`] fills it.
    pub fn new(keys: Keys, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> RouteTable {
        let standing = Standing { kept: false, answered_at: clock.now(), store: None };
        let shared = Shared {
            keys,
            clock,
            metrics,
            board: RwLock::default(),
            standing: Mutex::new(standing),
            changed: watch::channel(()).0,
            progress: watch::channel(()).0,
        };
        RouteTable { shared: Arc::new(shared) }
    }

    /// The place of a reader that knows all up to this revision of this installation. Waits where the board has not come
    /// as far.
    ///
    /// # Errors
    /// [`NotReady`]: another replica may know more.
    pub async fn begin(
        &self,
        cluster: ClusterId,
        after: u64,
        installation: u64,
    ) -> Result<(Cursor, Beginning), NotReady> {
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        let asked_at = self.shared.clock.now();
        let mut progress = self.shared.progress.subscribe();
        let begun = async {
            loop {
                progress.borrow_and_update();
                if let Some(begun) = self.try_begin(cluster, after, installation, asked_at) {
                    return Ok(begun);
                }
                if self.age().is_some() && self.read().installation != 0 {
                    return Err(NotReady::Disconnected);
                }
                // The sender is part of what `self` holds.
                progress.changed().await.map_err(|_| NotReady::Disconnected)?;
            }
        };
        let begun = tokio::time::timeout(PATIENCE, begun).await;
        begun.unwrap_or_else(|_| {
            Err(if self.standing(|it| it.kept) { NotReady::Behind } else { NotReady::Disconnected })
        })
    }

    fn try_begin(
        &self,
        cluster: ClusterId,
        after: i64,
        installation: u64,
        asked_at: BootTime,
    ) -> Option<(Cursor, Beginning)> {
        let read = self.standing(|standing| standing.store);
        let board = self.read();
        // Before the first leader there is no installation, and nothing to tell.
        if board.installation == 0 {
            return None;
        }
        let is_proven_wrong = read.is_some_and(|(store, read_at)| store < after && read_at >= asked_at);
        let reached = installation != board.installation || after <= board.held || is_proven_wrong;
        reached.then(|| board.begin(cluster, after, installation))
    }

    /// Whether a reader lacks a snapshot or a change.
    pub fn has_news(&self, cursor: &Cursor) -> bool {
        self.read().has_news(cursor)
    }

    /// What comes next for a reader.
    pub fn advance(&self, cursor: &mut Cursor) -> Next {
        let next = self.read().advance(cursor);
        self.with_age(next)
    }

    /// The same; where there is nothing, a sign of life.
    pub fn advance_or_sign(&self, cursor: &mut Cursor) -> Next {
        let next = self.read().advance_or_sign(cursor);
        self.with_age(next)
    }

    fn with_age(&self, mut next: Next) -> Next {
        if let Next::Message(message) = &mut next {
            message.age_ms = self.age_ms();
        }
        next
    }

    /// The keyspaces, or the one of this name with its routes; and the revision that this is of.
    ///
    /// # Errors
    /// [`NotReady`]: no routes were loaded yet, or they are stale and lack the keyspace, which may be newer.
    pub fn keyspaces(&self, name: Option<&str>) -> Result<ListKeyspacesResponse, NotReady> {
        let (board, age_ms) = self.loaded(name)?;
        let is_wanted = |of: &str| name.is_none_or(|name| name == of);
        let (mut keyspaces, mut routes) = (Vec::new(), Vec::new());
        for (of, record) in board.keyspaces.iter().filter(|(of, _)| is_wanted(of)) {
            let regions: Vec<RegionId> = board.by_key.regions(record.id).map(RegionId).collect();
            keyspaces.push(on_wire(of, record, regions.len()));
            if name.is_some() {
                routes.extend(regions.into_iter().filter_map(|region| board.route_of(region)));
            }
        }
        Ok(ListKeyspacesResponse { revision: unsigned(board.revision), keyspaces, routes, age_ms })
    }

    /// Who leads the region of each key; `None`: there is no such keyspace. A key whose region is not there, because the keyspace is not whole, has
    /// an empty route.
    ///
    /// # Errors
    /// As for [`RouteTable::keyspaces`].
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

    /// Waits a moment for the first reading of the store: a replica may lead before it has read its routes.
    pub async fn first_read(&self) {
        let mut progress = self.shared.progress.subscribe();
        let is_read = || self.read().installation != 0;
        let read = async { while !is_read() && progress.changed().await.is_ok() {} };
        // If it does not come, the lookup that follows says so.
        let _ = tokio::time::timeout(PATIENCE, read).await;
    }

    /// The table and its age in milliseconds, if it can answer a question about this keyspace.
    fn loaded(&self, keyspace: Option<&str>) -> Result<(RwLockReadGuard<'_, Table>, u64), NotReady> {
        let (age_ms, board) = (self.age_ms(), self.read());
        let may_be_newer = age_ms > 0 && keyspace.is_some_and(|name| !board.keyspaces.contains_key(name));
        if board.installation == 0 || may_be_newer {
            Err(NotReady::Disconnected)
        } else {
            Ok((board, age_ms))
        }
    }

    /// Says whenever readers may be told something new.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    /// The time since the store last answered, if the routes are stale.
    pub fn age(&self) -> Option<Duration> {
        let age = self.shared.clock.now().since(self.standing(|standing| standing.answered_at));
        (age > STALE_AFTER).then_some(age)
    }

    fn age_ms(&self) -> u64 {
        self.age().map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }

    /// Counters and gauges.
    pub fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    fn keep(&self, kept: bool) {
        self.standing(|standing| standing.kept = kept);
    }

    fn standing<T>(&self, look: impl FnOnce(&mut Standing) -> T) -> T {
        look(&mut self.shared.standing.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn read(&self) -> RwLockReadGuard<'_, Table> {
        // A change that panicked half way ends the loop, and the replica with it.
        self.shared.board.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps the board current, for ever.
pub async fn keep(board: RouteTable, source: Arc<dyn Source>) {
    let mut pauses = Pauses::new();
    loop {
        let began = board.now();
        let end = list_and_watch(&board, source.as_ref()).await;
        board.keep(false);
        board.shared.metrics.route_board_restarts.with_label_values(&[end.name()]).inc();
        if end.is_the_members_fault() {
            source.move_on();
        }
        tracing::debug!(reason = end.name(), revision = ?board.revision(), "the board of routes begins again");
        tokio::time::sleep(pauses.after(board.now().since(began))).await;
    }
}

impl ReflectorTarget for RouteTable {
    fn name(&self) -> &'static str {
        "board of routes"
    }

    fn now(&self) -> BootTime {
        self.shared.clock.now()
    }

    fn install(&self, page: Page, _as_of: BootTime) {
        let (set_back, regions) = {
            let mut board = self.shared.board.write().unwrap_or_else(PoisonError::into_inner);
            let set_back = board.install(&self.shared.keys, &page);
            (set_back, board.routes.count())
        };
        if set_back {
            tracing::warn!(
                revision = page.revision,
                "the store was set back: every reader of routes gets a snapshot"
            );
        }
        tracing::debug!(revision = page.revision, regions, "the board of routes was read");
        let now = self.now();
        self.standing(|standing| (standing.kept, standing.answered_at) = (true, now));
        self.shared.changed.send_replace(());
        self.shared.progress.send_replace(());
        self.report();
    }

    fn apply(&self, events: &[Event]) -> Result<bool, OutOfOrder> {
        let changes = {
            let mut board = self.shared.board.write().unwrap_or_else(PoisonError::into_inner);
            board.apply(&self.shared.keys, events)?
        };
        // Leases of nodes change all the time, and are nothing to a reader.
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
        self.standing(|standing| {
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
mod handle_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod reader;
#[cfg(test)]
mod tests;
