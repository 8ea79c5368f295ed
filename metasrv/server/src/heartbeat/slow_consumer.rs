//! Closes the heartbeat streams of nodes that stop reading responses.
//!
//! HTTP/2 polls for a response only when the peer has window space. A node that does not read therefore
//! causes no work and delays no other node. Its stream would, however, keep its registration and the state of
//! a former leader alive. A background task detects streams that were not polled after their last response,
//! and drops their state.

use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::once;
use metasrv_base::metrics::Metrics;
use metasrv_proto::meta::HeartbeatResponse;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::stream_close;

/// Interval between checks for streams that are not being read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive checks without a read after which a stream is closed.
const MAX_UNREAD_CHECKS: u32 = 5;

type Response = Result<HeartbeatResponse, Status>;
type ResponseSource = Pin<Box<dyn Stream<Item = Response> + Send>>;

/// The responses of one heartbeat stream. Each response is produced when the transport polls for it.
pub struct Responses(Arc<ResponseSlot>);

struct ResponseSlot {
    /// The stream that produces the responses. Only the transport locks it, except when a stuck stream is
    /// replaced.
    work: Mutex<Option<ResponseSource>>,
    /// 0 while the transport waits for a response. Otherwise 1 plus the number of checks since it took the
    /// last one.
    unread: AtomicU32,
}

impl ResponseSlot {
    fn work(&self) -> MutexGuard<'_, Option<ResponseSource>> {
        self.work.lock()
    }

    /// Counts one check. Returns `true` once, when the stream has gone unread for [`MAX_UNREAD_CHECKS`]
    /// checks.
    fn is_stuck(&self) -> bool {
        let longer = |looks| if looks == 0 { None } else { Some(looks + 1) };
        let before = self.unread.try_update(Ordering::Relaxed, Ordering::Relaxed, longer);
        before.is_ok_and(|looks| looks == MAX_UNREAD_CHECKS)
    }
}

impl Stream for Responses {
    type Item = Response;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Response>> {
        self.0.unread.store(0, Ordering::Relaxed);
        let mut work = self.0.work();
        let Some(present) = work.as_mut() else { return Poll::Ready(None) };
        let response = ready!(present.as_mut().poll_next(context));
        match &response {
            Some(_) => self.0.unread.store(1, Ordering::Relaxed),
            None => *work = None,
        }
        Poll::Ready(response)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        // Drop the stream now, even if the background check still holds a reference to the slot.
        *self.0.work() = None;
    }
}

/// Tracks all heartbeat response streams, to close those that are not being read.
#[derive(Default)]
pub struct SlowConsumers(Mutex<Vec<Weak<ResponseSlot>>>);

impl SlowConsumers {
    /// Registers the response stream `work` for monitoring, and returns it wrapped for the transport.
    pub fn register(&self, work: impl Stream<Item = Response> + Send + 'static) -> Responses {
        let reader =
            Arc::new(ResponseSlot { work: Mutex::new(Some(Box::pin(work))), unread: AtomicU32::new(0) });
        self.lock_slots().push(Arc::downgrade(&reader));
        Responses(reader)
    }

    fn lock_slots(&self) -> MutexGuard<'_, Vec<Weak<ResponseSlot>>> {
        self.0.lock()
    }

    /// Periodically closes the streams that are not being read. Never returns.
    pub async fn watch(self: Arc<Self>, metrics: Arc<Metrics>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for reader in self.find_stuck() {
                let why = Status::deadline_exceeded("the node is not reading its heartbeat responses");
                tracing::warn!(why = why.message(), "closing the heartbeat stream of a slow node");
                metrics.heartbeat_refused.with_label_values(&[stream_close::metric_label(&why)]).inc();
                // The node receives the error if it resumes reading.
                let last: ResponseSource = Box::pin(once(async { Err(why) }));
                let work = reader.work().replace(last);
                drop(work);
            }
        }
    }

    fn find_stuck(&self) -> Vec<Arc<ResponseSlot>> {
        let mut stuck = Vec::new();
        self.lock_slots().retain(|reader| {
            let Some(reader) = reader.upgrade() else { return false };
            if reader.is_stuck() {
                stuck.push(reader);
            }
            true
        });
        stuck
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::repeat_with;
    use futures_util::{FutureExt as _, StreamExt as _};

    use super::*;

    /// Checks that an idle reader keeps its stream, while a stalled reader's stream is dropped and later
    /// yields an error. A reader that has disconnected is unregistered.
    #[tokio::test(start_paused = true)]
    async fn who_does_not_read_loses_his_stream() {
        let (readers, metrics) = (Arc::new(SlowConsumers::default()), Arc::new(Metrics::new()));
        let watching = tokio::spawn(Arc::clone(&readers).watch(Arc::clone(&metrics)));
        let belongings = Arc::new(());
        let mut quiet = readers.register(futures_util::stream::pending());
        assert!(quiet.next().now_or_never().is_none());
        let kept = Arc::clone(&belongings);
        let mut busy = readers.register(repeat_with(move || {
            let _kept = &kept;
            Ok(HeartbeatResponse::default())
        }));
        drop(readers.register(futures_util::stream::pending()));
        assert!(busy.next().await.is_some_and(|response| response.is_ok()));
        tokio::time::sleep(CHECK_INTERVAL * (MAX_UNREAD_CHECKS - 1)).await;
        assert_eq!(Arc::strong_count(&belongings), 2, "it may still come to read");
        tokio::time::sleep(CHECK_INTERVAL * 2).await;
        assert_eq!(Arc::strong_count(&belongings), 1);
        assert_eq!(metrics.heartbeat_refused.with_label_values(&["too_slow"]).get(), 1);
        let told = busy.next().await.expect("a last word");
        assert_eq!(told.map_err(|status| status.code()), Err(tonic::Code::DeadlineExceeded));
        assert!(busy.next().await.is_none());
        assert!(quiet.next().now_or_never().is_none(), "nothing was there to be read");
        assert_eq!(readers.lock_slots().len(), 2, "who left is forgotten");
        watching.abort();
    }
}
