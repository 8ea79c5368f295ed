//! [`Budget`]: the memory that a sidecar spends on its clients, and the rule by which it takes some back.
//!
//! An [`Account`] records what one connection or HTTP/2 stream holds, and since when it has waited for its client. A
//! waiting client keeps what it holds until something runs short. Those that have waited longest are then ended,
//! newcomers first.

mod account;
mod buffer;
mod flow;
mod refusals;
mod room;

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub use datanode::internal::meter::SMALL_BYTES;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

pub use self::account::{Account, Charge, Culprit, Exchange, Required};
pub use self::buffer::BufferCharge;
pub use self::flow::Flow;
pub use self::refusals::{Limit, Refusals};
pub use self::room::Room;

/// Time after which a client that has sent or read less than [`SMALL_BYTES`] has stalled.
pub const STALL: Duration = Duration::from_secs(1);

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

const SWEEPS_PER_STALL: usize = STALL.div_duration_f32(SWEEP_INTERVAL) as usize;

/// Pause after a search that has found no client to end.
const SEARCH_PAUSE: Duration = Duration::from_millis(20);

/// Limits the rate of futile searches, each of which reads all accounts.
#[derive(Default)]
pub struct Search(Mutex<Option<Instant>>);

impl Search {
    /// Runs `search` unless it has just failed. Returns whether it has succeeded.
    pub fn run(&self, search: impl FnOnce() -> bool) -> bool {
        if self.0.lock().is_some_and(|failed_at| failed_at.elapsed() < SEARCH_PAUSE) {
            return false;
        }
        let has_found = search();
        *self.0.lock() = (!has_found).then(Instant::now);
        has_found
    }
}

/// Returns the accounts that have a rank, the highest first.
pub fn ranked<R: Ord + Copy>(
    accounts: impl IntoIterator<Item = Arc<Account>>,
    rank: impl Fn(&Account) -> Option<R>,
) -> impl Iterator<Item = Arc<Account>> {
    let mut accounts: Vec<_> = accounts.into_iter().filter_map(|it| Some((rank(&it)?, it))).collect();
    accounts.sort_unstable_by_key(|(rank, _)| std::cmp::Reverse(*rank));
    accounts.into_iter().map(|(_, account)| account)
}

/// The part of the budget that a request may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Seven eighths, for a large body on a new connection.
    Bulk,
    /// All of it, for any other request on a new connection.
    Small,
    /// All of it, and an eighth that is certain even while streams that have just stalled exceed the budget.
    Regular,
}

/// The bytes that all bodies and large heads share.
pub struct Budget {
    limit: usize,
    used: AtomicUsize,
    /// The bytes that are certain for [`Priority::Regular`].
    reserve: Arc<Semaphore>,
    /// The bytes that keep requests of [`Priority::Regular`] repeatable while the budget allows no other buffers.
    repeatable: Arc<Semaphore>,
    next_id: AtomicUsize,
    accounts: Mutex<HashMap<usize, Weak<Account>>>,
    search: Search,
    last_search: Search,
    /// The times of the latest sweeps, the oldest first.
    sweeps: Mutex<[Instant; SWEEPS_PER_STALL]>,
    /// The refused requests and the ended clients.
    pub refusals: Refusals,
}

impl Budget {
    /// Creates a budget, and spawns the task that enforces it.
    pub fn start(limit: usize) -> Arc<Budget> {
        let (used, next_id, accounts, search, last_search, refusals) = Default::default();
        let [reserve, repeatable] = [limit / 8; 2].map(|bytes| Arc::new(Semaphore::new(bytes)));
        let sweeps = Mutex::new([Instant::now(); SWEEPS_PER_STALL]);
        let budget = Budget {
            limit,
            used,
            reserve,
            repeatable,
            next_id,
            accounts,
            search,
            last_search,
            sweeps,
            refusals,
        };
        let budget = Arc::new(budget);
        let weak = Arc::downgrade(&budget);
        tokio::spawn(async move {
            while weak.upgrade().map(|budget| budget.sweep()).is_some() {
                sleep(SWEEP_INTERVAL).await;
            }
        });
        budget
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the number of exchanges whose clients have stalled.
    pub fn stalled(&self) -> usize {
        self.accounts().iter().filter(|account| account.stalled_for().is_some()).count()
    }

    /// Returns [`STALL`], or longer while the sweeps are late. A process that lacks CPU time is late in reading its
    /// sockets too, which is not the fault of its clients.
    fn stall_time(&self) -> Duration {
        self.sweeps.lock()[0].elapsed().max(STALL)
    }

    fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.reserve).try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// Returns whether there is room for `bytes`, or will be once some stalled clients have ended.
    fn make_room(&self, bytes: usize, priority: Priority) -> bool {
        let limit = if priority == Priority::Bulk { self.limit - self.limit / 8 } else { self.limit };
        let excess = (self.used() + bytes).saturating_sub(limit);
        excess == 0 || self.search.run(|| self.reclaim(excess, Culprit::Regular))
    }

    /// Like [`Budget::make_room`] for a regular client that has waited in vain. It may also end exchanges that wait for
    /// the application or for another sidecar, which could otherwise hold the whole budget.
    fn make_last_room(&self, bytes: usize) -> bool {
        let excess = (self.used() + bytes).saturating_sub(self.limit);
        excess == 0 || self.last_search.run(|| self.reclaim(excess, Culprit::Other))
    }

    /// Ends the exchanges that have held memory longest without progress, down to those that wait for `last`. Returns
    /// whether that frees `excess` bytes.
    fn reclaim(&self, excess: usize, last: Culprit) -> bool {
        let accounts = self.accounts();
        let mut freed: usize = accounts.iter().filter(|it| it.is_ending()).map(|it| it.bytes()).sum();
        // The surplus spares the next requests a search.
        let wanted = if freed < excess { excess + self.limit / 64 } else { 0 };
        for account in ranked(accounts, |it| it.hoards_for().filter(|(culprit, _)| *culprit >= last)) {
            if freed >= wanted {
                break;
            }
            freed += account.bytes();
            account.end(Limit::Memory);
        }
        freed >= excess
    }

    fn sweep(&self) {
        {
            let mut sweeps = self.sweeps.lock();
            sweeps[0] = Instant::now();
            sweeps.rotate_left(1);
        }
        self.accounts().iter().for_each(|account| account.sweep());
        self.make_room(0, Priority::Small);
        self.refusals.log();
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use datanode::internal::meter::{BlockCharge as _, ExchangeMeter as _, Pacer as _};
    use datanode::internal::stream::Direction;

    use super::*;

    const MIB: usize = 1 << 20;

    fn exchange(budget: &Arc<Budget>) -> Arc<Exchange> {
        Account::for_connection(budget, true).begin(None)
    }

    /// Returns an exchange that costs 1 MiB, and the chunk that its client does not read.
    fn unread(budget: &Arc<Budget>) -> (Arc<Exchange>, Bytes) {
        let exchange = exchange(budget);
        let chunk = Flow::new(&exchange, Direction::ToClient, MIB).send(vec![0; SMALL_BYTES].into());
        (exchange, chunk)
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_stays_until_another_needs_its_memory() {
        let budget = Budget::start(8 * MIB);
        let mut clients = Vec::new();
        for _ in 0..6 {
            clients.push(unread(&budget));
            sleep(STALL / 10).await;
        }
        assert!(exchange(&budget).require(MIB, Priority::Bulk).is_none(), "none has stalled yet");
        assert!(exchange(&budget).require(MIB, Priority::Small).is_some());
        sleep(STALL * 3_600).await;
        assert_eq!(budget.stalled(), 6);

        assert!(exchange(&budget).require(MIB, Priority::Bulk).is_some());
        let ended: Vec<_> = clients.iter().map(|(exchange, _)| exchange.account.is_ending()).collect();
        assert_eq!(ended, [true, false, false, false, false, false]);
        drop(clients);
        assert_eq!((budget.used(), budget.accounts().len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_delay_of_this_process_is_no_stall_of_a_regular_client() {
        for delay in [STALL, STALL * 2, STALL * 60] {
            for delays in 1..SWEEPS_PER_STALL {
                let budget = Budget::start(MIB);
                sleep(STALL).await;
                let account = Account::for_connection(&budget, true);
                account.begin(None).record_response(true);
                let client = account.begin(None);
                let _chunk = Flow::new(&client, Direction::ToClient, MIB).send(vec![0; SMALL_BYTES].into());
                let (newcomer, _unread) = unread(&budget);
                for _ in 0..delays {
                    tokio::time::advance(delay).await;
                    tokio::task::yield_now().await;
                    assert!(newcomer.account.waits_for().is_none(), "the newcomer is ended");
                    assert!(account.waits_for().is_some(), "{delays} of {delay:?}");
                }
                sleep(STALL).await;
                assert!(account.waits_for().is_none(), "{delays} of {delay:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_search_refuses_no_request_that_fits() {
        let budget = Budget::start(8 * MIB);
        assert!(!budget.make_last_room(9 * MIB));
        assert!(budget.make_last_room(MIB));
    }

    /// Each of the regular uploads began to wait before the crowd.
    #[tokio::test(start_paused = true)]
    async fn a_crowd_ends_no_upload_that_waits_for_the_application_or_for_another_sidecar() {
        let budget = Budget::start(8 * MIB);
        let account = Account::for_connection(&budget, true);
        account.begin(None).record_response(true);
        let (unread_upload, forwarded) = (account.begin(None), exchange(&budget));
        let _chunk = Flow::new(&unread_upload, Direction::ToServer, MIB).send(vec![0; SMALL_BYTES].into());
        forwarded.record_peer(false);
        let (mut sender, _backlog) =
            (account::Sender::new(Arc::clone(&forwarded)), forwarded.require(MIB, Priority::Regular));
        sender.record(std::task::Poll::Pending);
        sleep(STALL * 2).await;

        let crowd: Vec<_> = (0..12).map(|_| unread(&budget)).collect();
        for _ in 0..8 {
            drop(exchange(&budget).require(MIB, Priority::Bulk));
            sleep(STALL / 4).await;
            assert!(!unread_upload.account.is_ending() && !forwarded.account.is_ending());
        }
        assert!(crowd.iter().any(|(exchange, _)| exchange.account.waits_for().is_none()));

        // Only a regular client that finds no other room ends them.
        drop(crowd);
        let mut rest = exchange(&budget).charge();
        rest.set(6 * MIB);
        assert!(exchange(&budget).wait_for_reserve(MIB).await.is_some());
        assert!(unread_upload.account.is_ending() || forwarded.account.is_ending());
    }

    #[tokio::test(start_paused = true)]
    async fn a_regular_request_waits_for_the_reserve() {
        let budget = Budget::start(8 * MIB);
        let mut crowd = exchange(&budget).charge();
        crowd.set(8 * MIB);
        let (first, second) = (exchange(&budget).require(MIB, Priority::Regular), exchange(&budget));
        assert!(first.is_some() && second.require(MIB, Priority::Regular).is_none());
        assert!(second.wait_for_reserve(MIB).await.is_none());
        let release = async {
            sleep(STALL / 2).await;
            drop(first);
        };
        assert!(tokio::join!(second.wait_for_reserve(MIB), release).0.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn modest_uploads_of_regular_clients_stay_repeatable_in_a_full_budget() {
        let budget = Budget::start(8 * MIB);
        let mut crowd = exchange(&budget).charge();
        crowd.set(8 * MIB);
        let keep = |is_regular, length| {
            let mut charge = BufferCharge::new(&exchange(&budget), is_regular);
            let fits = (SMALL_BYTES..length).step_by(SMALL_BYTES).all(|kept| charge.begin_block(kept));
            fits.then_some(charge)
        };
        assert!(keep(false, 100_000).is_none() && keep(true, 300_000).is_none());
        let kept: Vec<_> = (0..5).map(|_| keep(true, 256_000)).collect();
        assert_eq!(kept.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, true, true, false]);
        drop(kept);
        assert!(keep(true, 256_000).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_stall_after_their_admission_are_ended_down_to_the_limit() {
        let budget = Budget::start(8 * MIB);
        let mut clients: Vec<_> = (0..20).map(|_| unread(&budget)).collect();
        assert!(exchange(&budget).require(MIB, Priority::Regular).is_some());
        sleep(STALL + SWEEP_INTERVAL * 2).await;
        clients.retain(|(exchange, _)| !exchange.account.is_ending());
        assert_eq!(clients.len(), 7);
    }
}
