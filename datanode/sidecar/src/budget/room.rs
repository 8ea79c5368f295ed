//! [`Room`]: the descriptors for accepted connections. When they run short, idle and stalled clients make room.

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::internal::meter::{Admission, Place};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::{Account, Budget, Limit, Search, ranked};

/// Time for which new connections wait for room. After it, they are refused until there is room again.
const WAIT: Duration = Duration::from_millis(300);

const POLL: Duration = Duration::from_millis(2);

/// The connections of one or more ports.
pub struct Room {
    budget: Arc<Budget>,
    limit: usize,
    /// Highest descriptor of a connection that is served.
    highest: RawFd,
    all: Arc<Semaphore>,
    public: Arc<Semaphore>,
    /// The connections that stay only until they have got their refusal, on a private and on a public port.
    refused: [Arc<Semaphore>; 2],
    searches: [Search; 2],
}

impl Room {
    /// Creates a room for `limit` connections, of which public ports may have `public`. A sixteenth more may be in refusal.
    pub fn new(budget: &Arc<Budget>, limit: usize, public: usize, highest: RawFd) -> Arc<Room> {
        let refused = (limit / 32).clamp(1, 64);
        let [all, public, refused @ ..] =
            [limit, public, refused, refused].map(|it| Arc::new(Semaphore::new(it)));
        let (budget, searches) = (Arc::clone(budget), Default::default());
        Arc::new(Room { budget, limit, highest, all, public, refused, searches })
    }

    /// Returns the number of connections that are served.
    pub fn connections(&self) -> usize {
        self.limit - self.all.available_permits()
    }

    /// Ends the connections that are furthest beyond their time, and returns whether there was any.
    fn end_some(&self, only_public: bool) -> bool {
        let accounts = self.budget.accounts().into_iter().filter(|it| it.is_public || !only_public);
        // Ending several spares the next connections a search.
        let ended = ranked(accounts, Account::overdue_percent).take(1 + self.limit / 64);
        ended.map(|account| account.end(Limit::Connections)).count() > 0
    }
}

#[async_trait]
impl Admission for Room {
    fn highest_descriptor(&self) -> RawFd {
        self.highest
    }

    async fn admit(&self, descriptor: RawFd, is_public: bool, full_since: &mut Option<Instant>) -> Place {
        let take = |places: &Arc<Semaphore>| Arc::clone(places).try_acquire_owned().ok();
        let place = |is_refused, permits: [Option<OwnedSemaphorePermit>; 2]| Place {
            meter: Account::for_connection(&self.budget, is_public),
            is_refused,
            kept: Box::new(permits),
        };
        loop {
            let public = is_public.then(|| take(&self.public));
            let is_public_full = matches!(public, Some(None));
            if let Some(any) = take(&self.all).filter(|_| !is_public_full && descriptor <= self.highest) {
                *full_since = None;
                return place(false, [Some(any), public.flatten()]);
            }
            let has_waited = full_since.get_or_insert_with(Instant::now).elapsed() >= WAIT;
            let makes_room = self.searches[usize::from(is_public_full)].run(|| self.end_some(is_public_full));
            if (descriptor > self.highest || (has_waited && !makes_room))
                && let Some(permit) = take(&self.refused[usize::from(is_public)])
            {
                self.budget
                    .refusals
                    .count(Limit::Connections, "too many connections are open; raise `ulimit -n`");
                return place(true, [Some(permit), None]);
            }
            sleep(POLL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use datanode::internal::meter::ExchangeMeter as _;

    use super::*;

    /// Admits a connection that stays until it is ended. Returns its account, unless it is refused.
    async fn connect(room: &Room, is_public: bool, requests: usize) -> Option<Arc<Account>> {
        let place = room.admit(0, is_public, &mut None).await;
        let account =
            room.budget.accounts().into_iter().max_by_key(|it| it.id).filter(|_| !place.is_refused)?;
        (0..requests).for_each(|_| account.begin(None).record_response(true));
        tokio::spawn(async move {
            place.meter.end_signal().notified().await;
            drop(place);
        });
        Some(account)
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_displaces_itself_and_leaves_room_for_peers() {
        let room = Room::new(&Budget::start(1 << 20), 8, 6, RawFd::MAX);
        let regular = connect(&room, true, 2).await.unwrap();
        for index in 0..60 {
            connect(&room, true, index % 2).await.unwrap();
            assert!(room.connections() <= 6 && !regular.is_ending());
        }
        let began = Instant::now();
        connect(&room, false, 0).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_connection_stays_and_the_one_that_was_idle_longest_goes() {
        let (room, mut accounts) = (Room::new(&Budget::start(1 << 20), 3, 3, RawFd::MAX), Vec::new());
        for _ in 0..3 {
            accounts.push(connect(&room, true, 2).await.unwrap());
            sleep(Duration::from_secs(1)).await;
        }
        let _busy = accounts[0].begin(None);
        assert!(connect(&room, true, 0).await.is_none());
        sleep(Duration::from_secs(60)).await;
        connect(&room, true, 0).await.unwrap();
        assert_eq!(accounts.iter().map(|it| it.is_ending()).collect::<Vec<_>>(), [false, true, false]);
    }
}
