//! Keeps the [length of the term's leases](metasrv_core::lease_length), and writes it to the term's record.

use std::time::Duration;

use metasrv_base::clock::millis;
use metasrv_core::lease_length::LeaseLength;
use metasrv_core::time::{BootTime, Clock};
use metasrv_core::timing::grant_wait;
use metasrv_proto::admin::TermRecord;
use metasrv_store::store::fenced::CommitError;
use parking_lot::RwLock;
use tokio::sync::Notify;

use super::writer::{OwnTermRecord, TermWriter};

/// The lengths of the term's region leases.
pub struct LeaseLengths {
    state: RwLock<State>,
    write_wanted: Notify,
}

struct State {
    length: LeaseLength,
    /// The length that was granted before the last change, and the time of that change.
    previous: (Duration, BootTime),
}

impl LeaseLengths {
    pub(super) fn new(configured: Duration) -> LeaseLengths {
        let state = State { length: LeaseLength::new(configured), previous: (configured, BootTime::ZERO) };
        LeaseLengths { state: RwLock::new(state), write_wanted: Notify::new() }
    }

    /// Returns the length of a lease that is granted now. A grant must read it under the node's lock.
    pub fn granted(&self) -> Duration {
        self.state.read().length.granted()
    }

    /// Returns the longest length among the leases that may be valid.
    pub fn longest(&self) -> Duration {
        self.state.read().length.longest()
    }

    /// Returns the time after its last grant by which a lease has expired. Read the time of that grant first.
    pub fn grant_wait(&self) -> Duration {
        grant_wait(self.longest())
    }

    /// Returns whether a lease that was granted at `granted_at` lasts until `now`. This is an estimate for reports.
    pub fn lasts(&self, granted_at: BootTime, now: BootTime) -> bool {
        let State { length, previous: (previous, changed_at) } = &*self.state.read();
        now.since(granted_at) < if granted_at < *changed_at { *previous } else { length.granted() }
    }

    /// Returns the length that was last requested.
    pub(crate) fn wanted(&self) -> Duration {
        self.state.read().length.wanted()
    }

    /// Requests leases of this length. Longer ones are granted only once the record has it. The record gets the length
    /// `expected` in advance.
    pub(crate) fn want(&self, wanted: Duration, expected: Duration, clock: &dyn Clock) {
        let length = self.change(clock, |length, now| {
            length.expect(expected);
            length.want(wanted, now);
        });
        if length.next_write().is_some() {
            self.write_wanted.notify_one();
        }
    }

    fn change(&self, clock: &dyn Clock, change: impl FnOnce(&mut LeaseLength, BootTime)) -> LeaseLength {
        let mut state = self.state.write();
        // The clock is read under the lock, so that no grant of the old length is later.
        let (before, now) = (state.length.granted(), clock.now());
        change(&mut state.length, now);
        if state.length.granted() != before {
            state.previous = (before, now);
        }
        state.length
    }
}

impl TermWriter {
    /// Keeps the lease length in the term's record up to date, until the term ends.
    pub(crate) async fn record_lease_lengths(&self) {
        loop {
            tokio::select! {
                biased;
                () = self.leadership.ended() => return,
                () = self.leadership.lease_lengths().write_wanted.notified() => {}
            }
            if let Err(error) = self.try_to_record_lease_length().await
                && !self.leadership.wait_before_retry(&error).await
            {
                return tracing::warn!(term = %self.leadership.term, %error, "failed to record the length of leases");
            }
        }
    }

    async fn try_to_record_lease_length(&self) -> Result<(), CommitError> {
        let (lengths, mut own) = (self.leadership.lease_lengths(), self.term_revision.lock().await);
        // A resignation compares the revision of the record.
        if self.leadership.is_handing_over() {
            return Ok(());
        }
        let Some(length) = lengths.state.write().length.begin_write() else { return Ok(()) };
        let configured = self.leadership.timing.region_lease;
        let record = TermRecord {
            region_lease_ms: millis(length),
            configured_lease_ms: if length > configured { millis(configured) } else { 0 },
            ..own.record.clone()
        };
        let revision = self.commit(vec![self.term_record_write(&record, own.revision)]).await?;
        *own = OwnTermRecord { record, revision };
        lengths.change(self.clock.as_ref(), |state, now| state.confirm_write(length, now));
        tracing::info!(term = %self.leadership.term, ?length, ?configured, "recorded the length of leases");
        // The control loop adjusts the heartbeat interval.
        self.control.wake();
        Ok(())
    }
}
