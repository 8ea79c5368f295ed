//! [`Serials`]: the optional part of a [`Store`](super::Store) that detects lost commits and manual repairs.

use async_trait::async_trait;
use metasrv_core::id::Epoch;

use super::{Claim, KeyRange, Result};

/// Stores one serial number for each region, in the same transactions as the rows.
///
/// The owner sends a higher number with each commit, and never uses a number twice. A store that has a lower
/// number than the owner's last commit has been *rewound*, by a restore or a failover to a lagging replica.
/// The owner then claims the region again and reloads it. `fencing::test_store` checks an implementation.
///
/// A serial belongs to one claim. A store reports [`Serial::NONE`] for a claim that has none.
#[async_trait]
pub trait Serials<Tx>: Send + Sync {
    /// Sets the claim's serial to `number` and clears [`Serial::is_stale`], unless the claim has a higher
    /// number already. Returns the claim's previous serial.
    ///
    /// When this returns, every earlier transaction of the region is unable to commit, or as durable as an
    /// acknowledged commit.
    ///
    /// A rewind can take back the fencing of a split or merge. So the call also displaces the claims of other
    /// regions whose range in `keyspace` overlaps `range`. A displaced claim loses its serial for good.
    ///
    /// # Errors
    /// [`Error::Fenced`](super::Error::Fenced) if `claim` does not own the region, or was displaced.
    async fn renew_serial(
        &self,
        claim: Claim,
        keyspace: &str,
        range: &KeyRange,
        number: u64,
    ) -> Result<Serial>;

    /// Returns the serial that the claim had when `tx` began.
    fn serial_at_begin(&self, tx: &Tx) -> Serial;

    /// Makes the commit of `tx` set the serial to `number`. That commit must roll back with
    /// [`Error::Retry`](super::Error::Retry) if the serial has become stale, or the claim was displaced.
    fn set_serial(&self, tx: &mut Tx, number: u64);

    /// Rolls back the transaction of a load, and returns the claim's present serial on the server that ran it. The
    /// load may have seen a repair that the next primary lacks.
    ///
    /// # Errors
    /// That server is unavailable.
    async fn end_load(&self, claim: Claim, tx: Tx) -> Result<Serial>;

    /// Does the work of [`Store::newest_epoch`](super::Store::newest_epoch), and also returns the claim's
    /// serial from the same snapshot.
    ///
    /// # Errors
    /// The store is unavailable. A replica that may lag counts as unavailable.
    async fn newest_serial(&self, claim: Claim) -> Result<(Epoch, Serial)>;

    /// Returns the epoch and the last serial of the claim that had the region's serial before `claim` renewed it. The
    /// number is `None` if the store does not know it. An open uses this to report a rewind that no owner has noticed.
    ///
    /// # Errors
    /// The store is unavailable.
    async fn previous_serial(&self, claim: Claim) -> Result<(Epoch, Option<u64>)> {
        Ok((claim.epoch, None))
    }
}

/// The serial of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Serial {
    /// The number that the claim's last commit has set, below 2⁶³. 0 if there is none.
    pub number: u64,
    /// Whether an operator has requested a reload since the last [`Serials::renew_serial`].
    pub is_stale: bool,
}

impl Serial {
    /// The serial of a claim that has none.
    pub const NONE: Serial = Serial::new(0, false);

    /// Creates a serial.
    pub const fn new(number: u64, is_stale: bool) -> Serial {
        Serial { number, is_stale }
    }

    /// Returns whether the store was neither rewound nor repaired since it committed `expected`.
    pub(super) fn confirms(self, expected: u64) -> bool {
        self.number >= expected && !self.is_stale
    }
}
