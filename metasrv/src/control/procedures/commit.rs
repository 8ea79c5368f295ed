//! One fenced transaction of a procedure: its record, the route that changes with it, and what is told of it.
//!
//! It runs beside the loop. A procedure has at most one under way and does nothing else meanwhile, so that each is decided
//! from what is known to be stored. Those of several migrations may share one transaction of the store ([`Deferred`]).
//!
//! | outcome | what is stored | then |
//! | --- | --- | --- |
//! | done | all of it | the procedure goes on at once |
//! | a record is another one than expected | nothing of it | the record that was found counts; look again |
//! | the route is another one than expected | nothing of it | look again: the route is known by now |
//! | the store refused | nothing of it | the same again, later each time |
//! | the fence is lost, or leadership ended | unknown | nothing: the next leader goes on from what is stored |

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_core::grant::Reported;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ProcedureRecord, StoredEvent};

use super::{Done, Event};
use crate::control::{self, Control};
use crate::leader::ControlError;
use crate::leader::{Leader, RelocateError};
use crate::mailbox::HeartbeatMailbox;
use crate::schema::event::RouteChange;
use crate::schema::procedure_record::Stored;
use crate::schema::record::{self, Versioned};
use crate::store::Change;
use crate::store::fenced::{CommitError, Write};

/// After the second failure in a row; twice as long after each further one. The first is tried again at once. It spares a store that
/// refuses, and the log.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Never longer than this: an operator who made room in the store should not wait for long.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// A [`Deferred`] transaction waits so long at most for another one: more than lies between two routes of a drain.
const LONGEST_DEFERRED: Duration = Duration::from_millis(100);

/// [`Deferred`] transactions that go with another one. Each has two changes, and the store takes 127 at once.
const MAX_DEFERRED_AT_ONCE: usize = 48;

/// What is committed, all or nothing.
#[derive(Clone, Default)]
pub(super) struct Transaction {
    /// The route that changes.
    pub route: Option<RouteChange>,
    /// The record's write first, then those beside it.
    pub writes: Vec<Write>,
    /// What is told of it.
    pub events: Vec<StoredEvent>,
}

impl Transaction {
    /// Stores the record; `revision` is the one that it has now, 0 where it is new.
    pub(super) fn put(leader: &Leader, id: ProcedureId, stored: &Stored, revision: i64) -> Transaction {
        let value = record::encode(&stored.to_record(leader.term().0));
        let change = Change::Put { key: leader.keys().procedure(id), value };
        Transaction {
            writes: vec![Write { change, expected_mod_revision: revision }],
            ..Transaction::default()
        }
    }

    /// Takes the record away.
    pub(super) fn delete(leader: &Leader, id: ProcedureId, revision: i64) -> Transaction {
        let change = Change::Delete { key: leader.keys().procedure(id) };
        Transaction {
            writes: vec![Write { change, expected_mod_revision: revision }],
            ..Transaction::default()
        }
    }

    /// Commits it beside the loop, which gets the outcome. The deferred ones go into the same transaction of the store.
    pub(super) fn send(self, control: &mut Control, id: ProcedureId) {
        let waiting = &mut control.procedures.deferred.waiting;
        let deferred: Vec<_> = waiting.drain(..waiting.len().min(MAX_DEFERRED_AT_ONCE)).collect();
        let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
        control.work.spawn(async move {
            let (leader, mailbox) = (&*leader, &*mailbox);
            let together = match deferred.is_empty() {
                true => None,
                false => Some(self.with(&deferred, leader).commit(leader, mailbox).await),
            };
            let all = std::iter::once((id, self)).chain(deferred);
            let outcomes = match together {
                Some(Ok(revision)) => all.map(|(id, _)| (id, Ok(revision))).collect(),
                Some(Err(Failure::Over(over))) => {
                    all.map(|(id, _)| (id, Err(Failure::Over(over.clone())))).collect()
                }
                // What is in the way of one must not fail the others.
                Some(Err(Failure::Found(_) | Failure::Not(_))) | None => {
                    join_all(all.map(|(id, one)| async move { (id, one.commit(leader, mailbox).await) }))
                        .await
                }
            };
            control::Done::Procedure(Done(Event::Committed(outcomes)))
        });
    }

    /// This one and those, which change no route. Each keeps its own entry in the history.
    fn with(&self, deferred: &[(ProcedureId, Transaction)], leader: &Leader) -> Transaction {
        let mut all = self.clone();
        for (_, Transaction { writes, events, .. }) in deferred {
            all.writes.extend_from_slice(writes);
            all.writes.extend(leader.writer().timeline_entry(events.clone()));
        }
        all
    }

    async fn commit(self, leader: &Leader, mailbox: &HeartbeatMailbox) -> Result<i64, Failure> {
        let Transaction { route, writes, events } = self;
        let is_new = writes.first().is_some_and(|record| record.expected_mod_revision == 0);
        let outcome = leader.change_routes(route.as_slice(), writes, events).await;
        if let (Ok(_), Some(route)) = (&outcome, route) {
            raised_for_its_own(leader, mailbox, &route);
        }
        match outcome.map_err(|error| Failure::of(error, usize::from(route.is_some()))) {
            // Nobody else makes a record of this id: it was stored with others, and the answer was lost.
            Err(Failure::Found(Some(own))) if is_new => Ok(own.revision),
            outcome => outcome,
        }
    }
}

/// Transactions that change no route and that no writer waits for, at most one for each migration. They are committed with the next one that
/// cannot wait.
///
/// A transaction costs etcd about the same whatever it holds, and that is most of what a migration costs. So a drain stores the end of one migration
/// and the begin of another with the route of a third.
#[derive(Default)]
pub(super) struct Deferred {
    waiting: Vec<(ProcedureId, Transaction)>,
    since: BootTime,
}

impl Deferred {
    pub(super) fn push(&mut self, id: ProcedureId, transaction: Transaction, now: BootTime) {
        debug_assert!(transaction.route.is_none(), "a route is never deferred");
        if self.waiting.is_empty() {
            self.since = now;
        }
        self.waiting.push((id, transaction));
    }

    /// When they go by themselves, with so many migrations at work: at once if none is left that could take them along.
    pub(super) fn due(&self, migrations: usize) -> BootTime {
        match self.waiting.len() {
            0 => BootTime::MAX,
            waiting if waiting < migrations => self.since + LONGEST_DEFERRED,
            _ => self.since,
        }
    }

    /// One of them, to be sent with the others, where they are due.
    pub(super) fn pop_due(&mut self, migrations: usize, now: BootTime) -> Option<(ProcedureId, Transaction)> {
        if self.due(migrations) <= now { self.waiting.pop() } else { None }
    }
}

/// Who keeps a region under a raised epoch is told at once: it writes again only when it knows. A new node is told by its
/// upgrade.
fn raised_for_its_own(leader: &Leader, mailbox: &HeartbeatMailbox, route: &RouteChange) {
    if route.from == route.to {
        let raised = Reported { region: route.region, epoch: route.epoch };
        leader.tell_to_open(mailbox, &route.to, &[raised]);
    }
}

/// Why a transaction is not done.
#[derive(Debug)]
pub(super) enum Failure {
    /// This term is over.
    Over(CommitError),
    /// The procedure's record is another one than expected. `None`: it is not there.
    Found(Option<Box<Versioned<ProcedureRecord>>>),
    /// Nothing was written.
    Not(RelocateError),
}

impl Failure {
    /// `at` is the place of the procedure's record among the writes.
    fn of(error: RelocateError, at: usize) -> Failure {
        match error {
            RelocateError::Commit(over @ (CommitError::TermOver | CommitError::LeadershipEnded)) => {
                Failure::Over(over)
            }
            RelocateError::Commit(CommitError::Conflict { ref found }) => match found.get(at) {
                Some(None) => Failure::Found(None),
                Some(Some(found)) => match record::decode(found) {
                    Ok(value) => {
                        Failure::Found(Some(Box::new(Versioned { value, revision: found.mod_revision })))
                    }
                    Err(unreadable) => {
                        tracing::error!(%unreadable, "the record of a procedure was changed by somebody else");
                        Failure::Not(error)
                    }
                },
                None => Failure::Not(error),
            },
            error => Failure::Not(error),
        }
    }

    /// What one who waits for the transaction is told.
    pub(super) fn for_people(&self) -> ControlError {
        match self {
            Failure::Over(error) | Failure::Not(RelocateError::Commit(error)) => error.clone().into(),
            Failure::Not(error) => ControlError::Refused(error.to_string()),
            Failure::Found(_) => {
                ControlError::Refused("the procedure was changed by something else".to_owned())
            }
        }
    }
}

/// When what failed is tried again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::control) struct Pause {
    failures: u32,
    until: BootTime,
}

impl Pause {
    /// Until then nothing is tried.
    pub(in crate::control) fn until(&self) -> BootTime {
        self.until
    }

    /// It failed once more.
    pub(in crate::control) fn failed(&mut self, now: BootTime) {
        if self.failures > 0 {
            let doubled = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.failures.saturating_sub(1)));
            self.until = now + doubled.min(LONGEST_PAUSE);
        }
        self.failures = self.failures.saturating_add(1);
    }

    /// Nothing is tried any more in this term.
    pub(super) fn for_good(&mut self) {
        self.until = BootTime::MAX;
    }

    /// It succeeded.
    pub(in crate::control) fn over(&mut self) {
        *self = Pause::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_tried_again_at_once_and_then_later_each_time() {
        let now = BootTime::from_millis(1_000);
        let mut pause = Pause::default();
        let waits: Vec<Duration> = (0..9)
            .map(|_| {
                pause.failed(now);
                pause.until().since(now)
            })
            .collect();
        assert_eq!(waits[..4], [0, 100, 200, 400].map(Duration::from_millis));
        assert_eq!(waits[8], LONGEST_PAUSE);
        pause.over();
        assert_eq!(pause.until(), BootTime::ZERO);
    }
}
