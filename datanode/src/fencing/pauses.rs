//! Points at which the contract test can hold a storage's request, to simulate a stopped process or a slow
//! network.
//!
//! A storage calls [`Pauses::reach`] at each point that applies to it. Outside the test, the call costs one
//! comparison.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A point in a request at which the contract test can hold it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Point {
    /// A write has begun under its epoch, and the process has sent nothing to the storage yet.
    BeforeSend,
    /// The process has finished its checks for a write, and none of the write is stored yet. If a batch takes
    /// several requests, each passes this point. A held request should stay here even if its caller is
    /// cancelled.
    BeforeLand,
    /// The write is durable, but not acknowledged yet. A storage that confirms its epoch after writing has
    /// not begun that check.
    BeforeConfirm,
    /// An open is about to raise the region's epoch.
    BeforeRaise,
    /// An open has raised the region's epoch, and read nothing yet.
    AfterRaise,
    /// A compaction has written its files, and is about to delete those that it replaces.
    BeforeDelete,
}

/// A handle through which a storage reports each [`Point`] that a request reaches. The default never holds a
/// request, and is meant for production.
#[derive(Clone, Default)]
pub struct Pauses(Option<Arc<Mutex<Vec<PendingHold>>>>);

/// A hold that is waiting for a request to reach its pause point.
struct PendingHold {
    point: Point,
    /// Number of requests to let through before one is held.
    pass: usize,
    reached: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
}

impl Pauses {
    /// Reports that a request has reached `point`. Returns at once, unless the test holds the request there.
    pub async fn reach(&self, point: Point) {
        if let Some(released) = self.try_hold(point) {
            // The test releases the request by dropping the sender, which also happens when the test ends.
            let _ = released.await;
        }
    }

    /// Blocking version of [`Pauses::reach`]. Must not be called from asynchronous code.
    pub fn reach_blocking(&self, point: Point) {
        if let Some(released) = self.try_hold(point) {
            let _ = released.blocking_recv();
        }
    }

    fn try_hold(&self, point: Point) -> Option<oneshot::Receiver<()>> {
        let mut armed = self.0.as_ref()?.lock();
        armed.retain(|armed| !armed.reached.is_closed());
        let at = armed.iter().position(|armed| armed.point == point)?;
        if let Some(pass) = armed.get_mut(at).map(|armed| &mut armed.pass).filter(|pass| **pass > 0) {
            *pass -= 1;
            return None;
        }
        let PendingHold { reached, released, .. } = armed.swap_remove(at);
        reached.send(()).is_ok().then_some(released)
    }

    /// Creates pause points that can hold requests, unlike the default.
    pub(super) fn for_test() -> Pauses {
        Pauses(Some(Arc::default()))
    }

    /// Lets `pass` requests through at `point`, and holds the next one.
    pub(super) fn hold(&self, point: Point, pass: usize) -> Hold {
        let ((reached, is_reached), (release, released)) = (oneshot::channel(), oneshot::channel());
        if let Some(armed) = &self.0 {
            let mut armed = armed.lock();
            armed.push(PendingHold { point, pass, reached, released });
        }
        Hold { is_reached, release }
    }
}

impl fmt::Debug for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Pauses(enabled)" } else { "Pauses(none)" })
    }
}

/// A guard that holds a request at a pause point. Dropping the guard releases the request.
#[must_use = "the pause is released when this value is dropped"]
pub(super) struct Hold {
    is_reached: oneshot::Receiver<()>,
    release: oneshot::Sender<()>,
}

impl Hold {
    /// Resolves once a request is held.
    pub(super) async fn reached(&mut self) {
        if (&mut self.is_reached).await.is_err() {
            // The storage has dropped its `Pauses`, so no request will ever be held.
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the held request was cancelled together with its caller.
    pub(super) fn is_gone(&self) -> bool {
        self.release.is_closed()
    }
}
