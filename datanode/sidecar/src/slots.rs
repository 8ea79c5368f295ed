//! [`Slots`]: a fixed number of requests or streams, of which no key, region or kind of client can take the last.
//!
//! A group gets another slot only while it holds fewer than a multiple of the free ones. Greedy groups therefore always
//! leave some, however many of them there are.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::budget::{Account, Culprit, Limit, Search, ranked};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Longest wait for a slot.
const WAIT: Duration = Duration::from_secs(1);

/// Maximum number of requests that wait for a slot.
const MAX_WAITING: usize = 1_024;

/// Requests that have a share together.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Group {
    /// A hash of the key, or of the path if there is none.
    Key(u64),
    /// The connections on which no request has succeeded yet.
    Newcomers,
    /// Any other HTTP/2 connection of a client.
    Connection(usize),
    Region(Option<u64>),
    PublicPort,
}

impl Group {
    /// Returns the number of slots that this group may hold for each free one.
    fn weight(self) -> usize {
        match self {
            Group::Key(_) => 2,
            Group::Newcomers | Group::Connection(_) => 5,
            Group::Region(_) | Group::PublicPort => 15,
        }
    }
}

/// The groups of one request, the smallest share first.
pub(crate) type Groups = [Option<Group>; 4];

/// The reason why a request has no slot: a group that holds its share, or `None` if all slots are in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Shortage(Option<Group>);

impl Shortage {
    pub fn cause(self) -> &'static str {
        match self.0 {
            Some(Group::Key(_)) => "a key or path holds its share of the slots",
            Some(Group::Newcomers) => "new connections hold their share of the slots",
            Some(Group::Connection(_)) => "a connection holds its share of the slots",
            Some(Group::Region(_)) => "a region holds its share of the slots",
            Some(Group::PublicPort) => "the public port holds its share of the slots",
            None => "all slots are in use",
        }
    }
}

pub(crate) struct Slots {
    pub limit: Limit,
    total: usize,
    /// The factor for each group's weight.
    scale: usize,
    state: Mutex<State>,
    freed: Notify,
    /// Each waiting request holds a clone.
    waiting: Arc<()>,
    search: Search,
}

#[derive(Default)]
struct State {
    used: usize,
    held: HashMap<Group, usize>,
    /// The slots that count for groups, by their numbers.
    holders: HashMap<u64, (Groups, Arc<Account>)>,
    next_number: u64,
}

pub(crate) struct Slot {
    slots: Arc<Slots>,
    number: Option<u64>,
}

impl Slots {
    pub fn new(limit: Limit, total: usize, scale: usize) -> Arc<Slots> {
        let (state, freed, waiting, search) = Default::default();
        Arc::new(Slots { limit, total, scale, state, freed, waiting, search })
    }

    pub fn used(&self) -> usize {
        self.state.lock().used
    }

    /// Takes a slot if the request's groups have room.
    pub fn try_take(
        self: &Arc<Self>,
        account: &Arc<Account>,
        groups: impl Fn() -> Groups,
    ) -> Result<Slot, Shortage> {
        let state = &mut *self.state.lock();
        // The first eighth counts for no group, so that light traffic costs no lookups.
        let number = (state.used >= self.total / 8).then_some(state.next_number);
        if let Some(number) = number {
            let (groups, free) = (groups(), self.total - state.used);
            let is_full =
                |it: &Group| state.held.get(it).is_some_and(|held| *held >= free * it.weight() * self.scale);
            match groups.into_iter().flatten().find(is_full) {
                _ if free == 0 => return Err(Shortage(None)),
                Some(group) => return Err(Shortage(Some(group))),
                None => groups.into_iter().flatten().for_each(|it| *state.held.entry(it).or_default() += 1),
            }
            state.holders.insert(number, (groups, Arc::clone(account)));
            state.next_number += 1;
        }
        state.used += 1;
        Ok(Slot { slots: Arc::clone(self), number })
    }

    /// Like [`Slots::try_take`], and ends stalled clients for it. With `is_patient`, also waits for other keys' requests.
    pub async fn take(
        self: &Arc<Self>,
        account: &Arc<Account>,
        groups: impl Fn() -> Groups,
        is_patient: bool,
    ) -> Result<Slot, Shortage> {
        let mut shortage = match self.try_take(account, &groups) {
            Ok(slot) => return Ok(slot),
            Err(shortage) => shortage,
        };
        let is_own_excess = matches!(shortage.0, Some(Group::Key(_) | Group::Connection(_)));
        let last = if is_patient { Culprit::Other } else { Culprit::Regular };
        let has_hope = self.search.run(|| self.end_stalled(shortage, last)) || (is_patient && !is_own_excess);
        if !has_hope || Arc::strong_count(&self.waiting) > MAX_WAITING {
            return Err(shortage);
        }
        let (_waiting, until) = (Arc::clone(&self.waiting), Instant::now() + WAIT);
        while Instant::now() < until {
            // The last attempt is made at the deadline.
            let _ = timeout_at(until, self.freed.notified()).await;
            match self.try_take(account, &groups) {
                Ok(slot) => return Ok(slot),
                Err(still) => shortage = still,
            }
        }
        Err(shortage)
    }

    /// Ends the clients in the way that have stalled longest, down to those that wait for `last`. Returns whether there
    /// was any.
    fn end_stalled(&self, Shortage(group): Shortage, last: Culprit) -> bool {
        let is_in_the_way = |(groups, _): &&(Groups, _)| group.is_none() || groups.contains(&group);
        let holders: Vec<_> =
            self.state.lock().holders.values().filter(is_in_the_way).map(|(_, it)| Arc::clone(it)).collect();
        // A slot that is about to be free serves this request too.
        if holders.iter().filter(|it| it.is_ending()).count() >= Arc::strong_count(&self.waiting) {
            return true;
        }
        let stalled = |it: &Account| it.stalled_for().filter(|(culprit, _)| *culprit >= last);
        let ended = ranked(holders, stalled).take(1 + self.total / 256);
        ended.map(|account| account.end(self.limit)).count() > 0
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        state.used -= 1;
        let holder = self.number.and_then(|number| state.holders.remove(&number));
        for group in holder.iter().flat_map(|(groups, _)| groups.iter().flatten()) {
            match state.held.get_mut(group) {
                Some(held) if *held > 1 => *held -= 1,
                _ => drop(state.held.remove(group)),
            }
        }
        drop(state);
        self.slots.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Version;
    use datanode::internal::body::{Reading, Source};
    use datanode::internal::stream::Direction;
    use futures_util::StreamExt as _;

    use super::*;
    use crate::budget::{Budget, Flow, STALL};

    fn groups(key: u64, region: u64, is_newcomer: bool) -> Groups {
        let source = is_newcomer.then_some(Group::Newcomers);
        [Some(Group::Key(key)), source, Some(Group::Region(Some(region))), None]
    }

    #[tokio::test(start_paused = true)]
    async fn no_crowd_takes_the_last_slots() {
        let account = Account::for_connection(&Budget::start(0), true);
        for total in [32, 128, 1_024] {
            // The crowd's number of keys, whether it is new, and a request that must still pass.
            for (keys, is_new, other) in [
                (1, true, groups(u64::MAX, 1, true)),
                (1, false, groups(u64::MAX, 1, true)),
                (3, false, groups(u64::MAX, 1, true)),
                (2_000, true, groups(u64::MAX, 1, false)),
                (2_000, false, groups(u64::MAX, 2, true)),
            ] {
                let slots = Slots::new(Limit::Requests, total, 1);
                let take = |index: u64| slots.try_take(&account, || groups(index % keys, 1, is_new)).ok();
                let crowd: Vec<_> = (0..2_000).filter_map(take).collect();
                assert!(crowd.len() > total * 2 / 3, "{total} {keys} {is_new}");
                assert!(slots.try_take(&account, || other).is_ok(), "{total} {keys} {is_new}");
                drop(crowd);
                let state = slots.state.lock();
                assert_eq!((state.used, state.held.len(), state.holders.len()), (0, 0, 0));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_loses_its_slot_to_another() {
        let (budget, slots) = (Budget::start(1 << 20), Slots::new(Limit::Streams, 1, 1));
        let [stalled, other] = [0; 2].map(|_| Account::for_connection(&budget, true));
        let slot = slots.try_take(&stalled, || groups(1, 1, true)).ok();
        let flow = Some(Flow::new(&stalled.begin(None), Direction::ToClient, 0) as _);
        let body = Source::new("x".into(), Version::HTTP_11)
            .share()
            .read_once(Reading { flow, ..Reading::default() });
        let _unread = body.into_data_stream().next().await;
        assert!(slots.take(&other, || groups(2, 1, true), false).await.is_err());
        tokio::time::sleep(STALL).await;
        let (taken, ()) =
            tokio::join!(biased; slots.take(&other, || groups(2, 1, true), false), async { drop(slot) });
        assert!(taken.is_ok() && stalled.is_ending());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_patient_request_waits_and_not_for_its_own_key() {
        let (account, slots) =
            (Account::for_connection(&Budget::start(0), true), Slots::new(Limit::Requests, 3, 1));
        let take = async |key, is_patient| {
            let began = Instant::now();
            (slots.take(&account, || groups(key, key, false), is_patient).await.ok(), began.elapsed())
        };
        let mut held = vec![take(1, false).await, take(1, false).await];
        assert!(matches!(take(1, true).await, (None, Duration::ZERO)));
        held.push(take(2, false).await);
        assert!(matches!(take(3, false).await, (None, Duration::ZERO)));
        assert!(matches!(take(3, true).await, (None, WAIT)));
        let (taken, ()) = tokio::join!(take(3, true), async { held.clear() });
        assert!(matches!(taken, (Some(_), Duration::ZERO)));
    }
}
