//! The serials of the store in memory.

use async_trait::async_trait;

use super::{Database, Memory, Tx};
use crate::shard::{Claim, Error, KeyRange, Result, Serial, Serials, Store as _};
use crate::{DurableState, Epoch, RegionId};

#[derive(Clone)]
pub struct StoredSerial {
    claim: Claim,
    number: u64,
    keyspace: String,
    /// `None` if the claim was displaced.
    range: Option<KeyRange>,
}

impl Database {
    pub(super) fn serial(&self, claim: Claim) -> Serial {
        let stored = self.serials.get(&claim.region).filter(|it| it.claim == claim && it.range.is_some());
        stored.map_or(Serial::NONE, |it| Serial::new(it.number, false))
    }

    pub(super) fn stored_state(&self, region: RegionId) -> DurableState {
        self.serials.get(&region).map(|it| DurableState::new(it.claim.epoch, it.number)).unwrap_or_default()
    }

    pub(super) fn advance_serial(&mut self, claim: Claim, number: u64) -> Result<()> {
        let stored = self.serials.get_mut(&claim.region).filter(|it| it.claim == claim && it.range.is_some());
        stored.ok_or_else(|| Error::Retry("the claim has no serial".to_owned()))?.number = number;
        Ok(())
    }
}

fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    one.has(&other.start) || other.has(&one.start)
}

#[async_trait]
impl Serials<Tx> for Memory {
    async fn renew_serial(
        &self,
        claim: Claim,
        keyspace: &str,
        range: &KeyRange,
        number: u64,
    ) -> Result<Serial> {
        let previous = self.begin(claim).await?.serial_at_begin;
        let serials = &mut self.database()?.serials;
        if serials.get(&claim.region).is_some_and(|it| it.claim == claim && it.range.is_none()) {
            return Err(Error::Fenced { newest: claim.epoch });
        }
        for other in serials.values_mut().filter(|it| it.keyspace == keyspace) {
            other.range.take_if(|it| overlap(it, range));
        }
        let (number, keyspace, range) =
            (number.max(previous.number), keyspace.to_owned(), Some(range.clone()));
        serials.insert(claim.region, StoredSerial { claim, number, keyspace, range });
        Ok(previous)
    }

    fn serial_at_begin(&self, tx: &Tx) -> Serial {
        tx.serial_at_begin
    }

    fn set_serial(&self, tx: &mut Tx, number: u64) {
        tx.new_serial = Some(number);
    }

    async fn end_load(&self, claim: Claim, _: Tx) -> Result<Serial> {
        Ok(self.database()?.serial(claim))
    }

    async fn newest_serial(&self, claim: Claim) -> Result<(Epoch, Serial)> {
        Ok((self.newest_epoch(claim.region).await?, self.database()?.serial(claim)))
    }

    async fn stored_state(&self, region: RegionId) -> Result<DurableState> {
        Ok(self.database()?.stored_state(region))
    }

    fn adopts_rewinds(&self) -> bool {
        self.adopts_rewinds == Some(true)
    }
}
