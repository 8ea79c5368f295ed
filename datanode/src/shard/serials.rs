//! [`Serials`]: the optional part of a [`Store`](super::Store) that detects lost commits and manual repairs.

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;

use super::{Claim, KeyRange, Result};

/// Stores one serial number for each region, in the same transactions as the rows.
///
/// The owner sends a higher number with each commit, and never uses a number twice. A store that has a lower
/// number than the owner's last commit has been *rewound*, by a restore or a failover to a lagging replica.
/// The region then stays closed until the newer store is back, or an operator runs `metactl recover`.
/// `fencing::test_store` checks an implementation.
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

    /// Does the work of [`renew_serial`](Serials::renew_serial), unless the [`stored_state`](Serials::stored_state) of
    /// a region is below its state in `required`. The caller has compared them before, so the default suffices for a
    /// store that cannot fail over between two calls.
    ///
    /// # Errors
    /// [`Error::Retry`](super::Error::Retry) if a state is missing. Otherwise as for `renew_serial`.
    async fn renew_serial_above(
        &self,
        _required: &[(RegionId, DurableState)],
        claim: Claim,
        keyspace: &str,
        range: &KeyRange,
        number: u64,
    ) -> Result<Serial> {
        self.renew_serial(claim, keyspace, range, number).await
    }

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

    /// Returns the epoch and the last number of the last claim that has renewed the region's serial, also if that
    /// serial is stale or was displaced. Both are 0 if there is none.
    ///
    /// # Errors
    /// The store is unavailable. A replica that may lag counts as unavailable.
    async fn stored_state(&self, region: RegionId) -> Result<DurableState>;

    /// Returns whether a rewound region continues at once from the store's rows, without the acknowledged writes
    /// that they lack. The default is `false`.
    fn adopts_rewinds(&self) -> bool {
        false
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
