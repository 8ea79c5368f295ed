//! The mirror: a standby's copy of the metadata that a leader starts from, kept current by a watch.
//!
//! A mirror is only a hint until it contains the first transaction of the new leader's own term. Events
//! arrive in revision order, so the mirror then has everything before that transaction, and no earlier leader
//! can write after it. Reaching an equally high revision is not enough, because a store restored from a
//! backup reuses revisions for different changes.
//!
//! A leader has no mirror, since it makes the changes itself. The state is moved into the leader on takeover,
//! and is listed again when the replica stops leading. In an overload, that list waits.

pub mod region_index;
pub mod state;

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Fence, Term};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::FollowerView;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::schema::keys::Keys;
use crate::store::Record;
use crate::store::reflector::{
    Event, Load, OutOfOrder, ReflectorSource, ReflectorTarget, RestartBackoff, RestartReason, list_and_watch,
};
use state::{MirroredState, Reload};

/// Maximum number of concurrent list requests served from the mirror. Each has one message of 1,000 regions
/// in flight, about 300 KB.
pub const MAX_CONCURRENT_LISTS: usize = 64;

/// A standby's copy of the metadata, kept ready for a fast takeover. Clones are cheap and share the state.
#[derive(Clone)]
pub struct Mirror {
    shared: Arc<MirrorInner>,
}

struct MirrorInner {
    keys: Keys,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    /// The mirrored state. Locked only while it is updated or copied, for milliseconds at most.
    held: Mutex<Option<CachedState>>,
    /// Signals each change of the mirrored state.
    changed: watch::Sender<()>,
    /// Whether a takeover is reading the store itself.
    paused: watch::Sender<bool>,
    /// Limits the number of concurrent list requests.
    lists: Arc<Semaphore>,
}

struct CachedState {
    state: MirroredState,
    /// The latest time at which the state is known to have matched the store.
    as_of: BootTime,
    /// Whether a watch is keeping the state current. A watch never survives a restart of its etcd member, so
    /// it cannot span a restore, after which revisions may be reused.
    live: bool,
}

/// The reason why a new leader could not take its state from the mirror.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MirrorLag {
    /// The mirror has not been loaded yet, or its state was just taken.
    #[error("the mirror is not loaded yet")]
    Empty,
    /// The mirror did not receive the new term's first transaction in time.
    #[error("the mirror lags behind")]
    Behind,
}

impl Mirror {
    /// Creates an empty mirror. [`follow`] fills it.
    pub fn new(keys: Keys, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> Mirror {
        let shared = MirrorInner {
            keys,
            clock,
            metrics,
            held: Mutex::new(None),
            changed: watch::channel(()).0,
            paused: watch::channel(false).0,
            lists: Arc::new(Semaphore::new(MAX_CONCURRENT_LISTS)),
        };
        Mirror { shared: Arc::new(shared) }
    }

    /// Moves the state out, once the mirror shows the election key `fence` at exactly the mod revision
    /// `revision`. That is the revision of the new term's first transaction. Waits at most `patience`.
    ///
    /// # Errors
    /// [`MirrorLag`] if the state is not available in time. The caller must then read the store.
    pub async fn take(
        &self,
        fence: &str,
        revision: i64,
        patience: Duration,
    ) -> Result<MirroredState, MirrorLag> {
        let mut moved = self.shared.changed.subscribe();
        let caught_up = async {
            loop {
                moved.borrow_and_update();
                {
                    let mut held = self.lock();
                    let CachedState { state, live, .. } = held.as_ref().ok_or(MirrorLag::Empty)?;
                    if *live && state.fences.get(fence).is_some_and(|key| key.revision == revision) {
                        return held.take().map(|held| held.state).ok_or(MirrorLag::Empty);
                    }
                }
                // This cannot fail, because `self` owns the sender.
                moved.changed().await.map_err(|_| MirrorLag::Empty)?;
            }
        };
        let taken = tokio::time::timeout(patience, caught_up).await.unwrap_or(Err(MirrorLag::Behind));
        if taken.is_ok() {
            self.shared.changed.send_replace(());
            self.report();
        }
        taken
    }

    /// Moves the state out if the mirror shows a term in the election key of `fence`. The previous leader
    /// writes that term in the transaction that ends its own.
    ///
    /// Also returns the key's mod revision. Trust the state only after a read of the key returns the same
    /// revision.
    pub fn take_if_term_started(&self, fence: &Fence) -> Option<(MirroredState, i64)> {
        let taken = {
            let mut held = self.lock();
            let CachedState { state, live, .. } = held.as_ref()?;
            let key = state.fences.get(&fence.key).filter(|_| *live)?;
            let begun = key.create_revision == fence.create_revision && key.term > Term(0);
            let revision = begun.then_some(key.revision)?;
            held.take().map(|held| (held.state, revision))
        };
        self.shared.changed.send_replace(());
        self.report();
        taken
    }

    /// Empties the mirror, and keeps it empty until the guard is dropped.
    pub fn pause(&self) -> PausedMirror {
        self.shared.paused.send_replace(true);
        PausedMirror(self.clone())
    }

    /// Waits until the mirror shows a term in this election key, and returns the fence. The previous leader
    /// writes that term in the transaction that ends its own.
    ///
    /// The result is only a hint, so callers must verify it with a read of the store.
    pub async fn wait_for_term(&self, key: &str) -> Fence {
        let mut moved = self.shared.changed.subscribe();
        loop {
            moved.borrow_and_update();
            let seen = self.lock().as_ref().and_then(|held| held.state.fences.get(key).copied());
            if let Some(seen) = seen.filter(|seen| seen.term > Term(0)) {
                return Fence { key: key.to_owned(), create_revision: seen.create_revision };
            }
            if moved.changed().await.is_err() {
                // Unreachable, because `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Calls `look` on the mirrored state, and returns the result with the state's revision and age. Returns
    /// `None` before the first list, and while this replica leads.
    ///
    /// Updates are blocked during the call, so read large data in parts.
    pub fn with_state<T>(&self, look: impl FnOnce(&MirroredState) -> T) -> Option<(T, FollowerView)> {
        let held = self.lock();
        let held = held.as_ref()?;
        Some((look(&held.state), self.view(held)))
    }

    /// Acquires a permit for one list request. Returns `None` if [`MAX_CONCURRENT_LISTS`] are already
    /// running.
    pub fn try_acquire_list_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.shared.lists).try_acquire_owned().ok()
    }

    /// Returns the numbers of nodes and regions in the mirror, or `None` if it is empty.
    pub fn counts(&self) -> Option<(usize, usize)> {
        self.lock().as_ref().map(|held| (held.state.nodes(), held.state.regions()))
    }

    /// Returns the revision and age of the mirrored state, or `None` if the mirror is empty.
    pub fn freshness(&self) -> Option<FollowerView> {
        self.lock().as_ref().map(|held| self.view(held))
    }

    fn view(&self, held: &CachedState) -> FollowerView {
        let age = self.shared.clock.now().since(held.as_of);
        FollowerView {
            revision: u64::try_from(held.state.revision).unwrap_or(0),
            as_of_ms_ago: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Applies watch events. Returns `Ok(false)` if a new leader has taken the state.
    fn apply(&self, events: &[Event]) -> Result<bool, OutOfOrder> {
        {
            let mut held = self.lock();
            let Some(held) = held.as_mut() else { return Ok(false) };
            held.state.apply(&self.shared.keys, events)?;
        }
        self.shared.changed.send_replace(());
        self.report();
        Ok(true)
    }

    /// Records that a read started at `asked_at` returned `revision`. Events arrive in order, so a mirror
    /// that has reached this revision was current at that time.
    fn confirm(&self, revision: i64, asked_at: BootTime) {
        if let Some(held) = self.lock().as_mut().filter(|held| revision <= held.state.revision) {
            held.as_of = held.as_of.max(asked_at);
        }
    }

    fn revision(&self) -> Option<i64> {
        self.lock().as_ref().map(|held| held.state.revision)
    }

    /// Marks the state as no longer watched. It can still be read, but a takeover will not use it.
    fn suspend(&self) {
        if let Some(held) = self.lock().as_mut() {
            held.live = false;
        }
    }

    fn clear(&self) {
        *self.lock() = None;
        self.shared.changed.send_replace(());
        self.report();
    }

    /// Updates the gauges for the mirror's revision and age.
    fn report(&self) {
        let standing = self.freshness().unwrap_or_default();
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.shared.metrics.mirror_revision.set(gauge(standing.revision));
        self.shared.metrics.mirror_age.set(gauge(standing.as_of_ms_ago / 1_000));
    }

    fn lock(&self) -> MutexGuard<'_, Option<CachedState>> {
        // A panic during an update leaves a state that is unsafe for a takeover. The panic ends the mirror
        // task, and with it the replica.
        self.shared.held.lock()
    }
}

/// Keeps a [`Mirror`] empty while it exists.
#[must_use]
pub struct PausedMirror(Mirror);

impl Drop for PausedMirror {
    fn drop(&mut self) {
        self.0.shared.paused.send_replace(false);
    }
}

/// A list on its way into the mirror.
struct MirrorLoad<'a> {
    mirror: &'a Mirror,
    reload: Reload,
    /// Receives the routes while the mirror is empty. Only [`follow`] changes a mirror that is not live, so the
    /// mirror is either empty for the whole list, or never.
    first: MirroredState,
}

impl Load for MirrorLoad<'_> {
    fn add(&mut self, records: &[Record]) {
        let keys = &self.mirror.shared.keys;
        if let Some(held) = self.mirror.lock().as_mut() {
            return self.reload.add(&mut held.state, keys, records);
        }
        self.reload.add(&mut self.first, keys, records);
    }

    fn finish(self: Box<Self>, revision: i64, as_of: BootTime) {
        let MirrorLoad { mirror, reload, first } = *self;
        {
            let mut held = mirror.lock();
            let mut state = held.take().map_or(first, |held| held.state);
            reload.finish(&mut state, revision);
            *held = Some(CachedState { state, as_of, live: true });
        }
        mirror.shared.changed.send_replace(());
        mirror.report();
        tracing::debug!(revision, "loaded the mirror");
    }
}

/// Time that the mirror waits for the new term to start after its state was taken. If the term does not
/// start, the mirror is loaded again.
const TERM_START_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time for which a former leader stays without a mirror because of an overload.
const MAX_RELIST_DELAY: Duration = Duration::from_secs(120);

/// Interval between two checks whether an overload has ended.
const CALM_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the mirror current with repeated list-and-watch rounds (`store/reflector.rs`) while `leader` holds
/// `None`. Returns when the sender of `leader` is dropped.
pub async fn follow<L: Send + Sync + 'static>(
    mirror: Mirror,
    source: Arc<dyn ReflectorSource>,
    mut leader: watch::Receiver<Option<L>>,
) {
    let (mut pauses, mut paused) = (RestartBackoff::new(), mirror.shared.paused.subscribe());
    loop {
        let has_led = leader.borrow().is_some();
        if leader.wait_for(Option::is_none).await.map(drop).is_err() {
            return;
        }
        let began = mirror.now();
        let end = tokio::select! {
            biased;
            () = wait_until_leader(&mut leader) => {
                mirror.clear();
                continue;
            }
            () = wait_for_pause(&mut paused, true) => None,
            end = async {
                if has_led && Rule::RelistWaitsForCalm.is_enabled() {
                    drop(tokio::time::timeout(MAX_RELIST_DELAY, wait_for_calm(&mirror.shared.metrics)).await);
                }
                list_and_watch(&mirror, source.as_ref()).await
            } => Some(end),
        };
        let Some(end) = end else {
            mirror.clear();
            wait_for_pause(&mut paused, false).await;
            drop(tokio::time::timeout(TERM_START_TIMEOUT, wait_until_leader(&mut leader)).await);
            continue;
        };
        mirror.suspend();
        mirror.shared.metrics.mirror_restarts.with_label_values(&[end.name()]).inc();
        mirror.report();
        if end.should_rotate_endpoint() {
            source.rotate_endpoint();
        }
        tracing::debug!(reason = end.name(), revision = ?mirror.revision(), "restarting the mirror");
        let pause = pauses.next_delay(mirror.now().since(began));
        let patience = if end == RestartReason::Taken { TERM_START_TIMEOUT } else { pause };
        tokio::select! {
            biased;
            () = wait_until_leader(&mut leader) => {}
            () = tokio::time::sleep(patience) => {}
        }
    }
}

/// Waits until neither this replica nor the leader is overloaded. A takeover before that reads the store itself.
async fn wait_for_calm(metrics: &Metrics) {
    while metrics.lags.is_cluster_overloaded() {
        tokio::time::sleep(CALM_POLL_INTERVAL).await;
    }
}

async fn wait_for_pause(paused: &mut watch::Receiver<bool>, wanted: bool) {
    // This cannot fail, because the caller's mirror owns the sender.
    drop(paused.wait_for(|is_paused| *is_paused == wanted).await);
}

/// Completes when this replica becomes the leader.
async fn wait_until_leader<L>(leader: &mut watch::Receiver<Option<L>>) {
    if leader.wait_for(Option::is_some).await.map(drop).is_err() {
        // The sender was dropped. The loop in `follow` detects that on its next iteration.
        std::future::pending().await
    }
}

impl ReflectorTarget for Mirror {
    fn name(&self) -> &'static str {
        "mirror"
    }

    fn is_overloaded(&self) -> bool {
        self.shared.metrics.lags.is_cluster_overloaded()
    }

    fn now(&self) -> BootTime {
        self.shared.clock.now()
    }

    fn load(&self) -> Box<dyn Load + '_> {
        Box::new(MirrorLoad { mirror: self, reload: Reload::default(), first: MirroredState::default() })
    }

    fn apply(&self, events: &[Event]) -> Result<bool, OutOfOrder> {
        Mirror::apply(self, events)
    }

    fn revision(&self) -> Option<i64> {
        Mirror::revision(self)
    }

    fn confirm(&self, revision: i64, asked_at: BootTime) {
        Mirror::confirm(self, revision, asked_at);
    }

    fn report(&self) {
        Mirror::report(self);
    }
}
