//! The term that this replica leads, and the deadline of its leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_base::wire;
use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{Fence, NodeKey, Term};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::TermRecord;
use metasrv_proto::meta::ResponseHeader;
use metasrv_store::schema::terms::TakeoverWait;
use metasrv_store::store::fenced::CommitError;
use tokio::sync::watch;

use super::hold::Hold;
use super::lease_length::LeaseLengths;

/// Delay before retrying a bookkeeping write that the store rejected. No region waits for these writes, and
/// the long delay spares a store that is out of space.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The right to lead one term. Each use compares the lease deadline with the clock, so there is no cached
/// flag that could become stale.
pub struct Leadership {
    pub(super) term: Term,
    installation: u64,
    pub(super) timing: Timing,
    lease_lengths: LeaseLengths,
    pub(super) fence: Fence,
    lease: Arc<LeadershipLease>,
    /// Time at which all leases granted in earlier terms have expired.
    pub(super) old_leases_expired_at: OldLeasesExpiredAt,
    hold: Hold,
    predecessor: Option<TermRecord>,
    /// Set before the final drain of queued writes. No lease is granted afterwards.
    closing: AtomicBool,
    ended: watch::Sender<bool>,
}

impl Leadership {
    /// Creates the leadership of a term that has begun.
    pub(crate) fn new(
        (term, installation): (Term, u64),
        timing: Timing,
        fence: Fence,
        lease: Arc<LeadershipLease>,
        (old_leases_expired_at, hold): (OldLeasesExpiredAt, Hold),
        predecessor: Option<TermRecord>,
    ) -> Leadership {
        let (closing, ended) = (AtomicBool::new(false), watch::channel(false).0);
        Leadership {
            term,
            installation,
            timing,
            lease_lengths: LeaseLengths::new(timing.region_lease),
            fence,
            lease,
            old_leases_expired_at,
            hold,
            predecessor,
            closing,
            ended,
        }
    }

    readers! {
        /// The term that this replica leads.
        term: Term,
        /// The id of the installation that the leader belongs to.
        installation: u64,
        /// The configured durations. Region leases can be longer: see [`Leadership::lease_lengths`].
        timing: &Timing,
        /// The lengths of this term's region leases.
        lease_lengths: &LeaseLengths,
        /// The fence: the election key that guards every write of this term.
        fence: &Fence,
        /// The hold for leases that the store may not record.
        hold: &Hold,
    }

    /// Returns the header of a response to `node`.
    pub fn header(&self, node: &NodeKey) -> ResponseHeader {
        wire::response_header(node, self.term(), self.installation())
    }

    /// Returns the record of the previous term, as read when this term began. The record exists however briefly
    /// its replica led.
    pub fn predecessor(&self) -> Option<&TermRecord> {
        self.predecessor.as_ref()
    }

    /// Returns the length of the predecessor's leases, if it had lengthened them and they may still be valid.
    pub fn inherited_lease(&self, now: BootTime) -> Option<Duration> {
        let lengthened = self.predecessor.as_ref().filter(|it| it.configured_lease_ms > 0)?;
        (now < self.old_leases_expired_at()).then(|| Duration::from_millis(lengthened.region_lease_ms))
    }

    /// Holds back leases, because a storage or a datanode shows that the store was rolled back.
    pub fn hold_for_rollback(&self) {
        self.hold.reopen(Duration::ZERO);
    }

    /// Returns whether this replica may act as the leader at `now`. Check at each use, and do not cache the
    /// result.
    pub fn leads(&self, now: BootTime) -> bool {
        holds(Rule::DeadlineAtGrant, self.lease.holds(now)) && !self.closing.load(Ordering::Acquire)
    }

    /// Returns whether the leadership lease is valid at `now`. Unlike [`Leadership::leads`], this stays true
    /// during a handover.
    pub fn holds_lease(&self, now: BootTime) -> bool {
        self.lease.holds(now)
    }

    /// Returns a future that resolves when the term ends.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + Sync + 'static {
        let mut ended = self.ended.subscribe();
        async move {
            // A closed channel means that the leader was dropped, which also ends the term.
            let _ = ended.wait_for(|ended| *ended).await.map(drop);
        }
    }

    /// Stops granting region leases. Remaining fenced writes may still complete.
    pub fn stop_granting(&self) {
        self.closing.store(true, Ordering::Release);
    }

    /// Ends the leadership lease, and then calls `close` before it notifies the tasks that wait for the end.
    pub(crate) fn end(&self, close: impl FnOnce()) {
        self.stop_granting();
        self.lease.end();
        close();
        self.ended.send_replace(true);
    }

    /// Returns whether the leader has stopped granting leases in order to hand over to another replica.
    pub fn is_handing_over(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Returns the time at which all leases granted in earlier terms have expired.
    pub fn old_leases_expired_at(&self) -> BootTime {
        self.old_leases_expired_at.get()
    }

    /// Returns the time left until all leases granted in earlier terms have expired.
    pub fn old_leases_remaining(&self, now: BootTime) -> Duration {
        self.old_leases_expired_at().since(now)
    }

    /// Sleeps for the retry interval if `error` is retryable. Returns whether to retry: `false` for any other
    /// error, or if the term ends first.
    pub(super) async fn wait_before_retry(&self, error: &CommitError) -> bool {
        match error {
            CommitError::Refused(error) if error.is_retryable() => {}
            _ => return false,
        }
        tokio::select! {
            biased;
            () = self.ended() => false,
            () = tokio::time::sleep(WRITE_RETRY_INTERVAL) => true,
        }
    }
}

/// The time at which all leases granted in earlier terms have expired. Unknown at first if there are many
/// term records to read.
#[derive(Debug)]
pub struct OldLeasesExpiredAt {
    recorded: AtomicU64,
}

impl OldLeasesExpiredAt {
    /// Computes the expiry time as `wait` after `read_back`, the time at which the election key was read
    /// back.
    pub fn new(read_back: BootTime, wait: TakeoverWait) -> OldLeasesExpiredAt {
        let at = match wait {
            TakeoverWait::Known(wait) => read_back + wait,
            TakeoverWait::Unread => BootTime::MAX,
        };
        OldLeasesExpiredAt { recorded: AtomicU64::new(at.as_nanos()) }
    }

    /// Returns the expiry time, or [`BootTime::MAX`] if it is not known yet.
    pub fn get(&self) -> BootTime {
        BootTime::from_nanos(self.recorded.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, at: BootTime) {
        self.recorded.store(at.as_nanos(), Ordering::Release);
    }
}
