//! The [`Serials`] in the table `metasrv.serials`. `schema/additions-1.sql` has its functions.

use async_trait::async_trait;
use datanode::Epoch;
use datanode::shard::{Claim, Error, KeyRange, Result, Serial, Serials};

use super::{Postgres, claim_arguments, claimable};
use crate::Tx;
use crate::sql::{bytea, column, serial, text};

#[async_trait]
impl Serials<Tx> for Postgres {
    async fn renew_serial(
        &self,
        claim: Claim,
        keyspace: &str,
        range: &KeyRange,
        number: u64,
    ) -> Result<Serial> {
        let (arguments, start, end) = (claim_arguments(claim), bytea(&range.start), bytea(&range.end));
        let sql =
            format!("SELECT metasrv.renew_serial({arguments}, {}, {start}, {end}, {number})", text(keyspace));
        let rows = self.take_regions(&sql, &claimable(claim)).await?;
        serial(rows.first().ok_or_else(|| Error::failed("metasrv.renew_serial returned no row"))?, 0)
    }

    fn serial_at_begin(&self, tx: &Tx) -> Serial {
        tx.serial_at_begin
    }

    fn set_serial(&self, tx: &mut Tx, number: u64) {
        tx.new_serial = Some(number);
    }

    async fn end_load(&self, claim: Claim, tx: Tx) -> Result<Serial> {
        let (region, epoch, process) =
            (claim.region.0.cast_signed(), claim.epoch.0, claim.process.cast_signed());
        let sql = format!(
            "SELECT metasrv.signed_serial(serials, {epoch}, {process}) FROM metasrv.serials WHERE region = {region}"
        );
        tx.roll_back_and_run(&sql).await?.first().map_or(Ok(Serial::NONE), |row| serial(row, 0))
    }

    async fn newest_serial(&self, claim: Claim) -> Result<(Epoch, Serial)> {
        let Some(owner) = self.0.epochs.get(claim.region).await? else { return Ok((Epoch(0), Serial::NONE)) };
        let is_claim = (owner.epoch, owner.process) == (claim.epoch, claim.process);
        Ok((owner.epoch, if is_claim { owner.serial } else { Serial::NONE }))
    }

    async fn previous_serial(&self, claim: Claim) -> Result<(Epoch, Option<u64>)> {
        let (region, epoch) = (claim.region.0.cast_signed(), claim.epoch.0);
        let sql = format!(
            "SELECT coalesce(previous_epoch, 0), coalesce(previous_number, 0) FROM metasrv.serials
             WHERE region = {region} AND epoch = {epoch}"
        );
        let rows = self.0.monitor.run(&sql).await?;
        let Some(row) = rows.first() else { return Ok((claim.epoch, None)) };
        // 0 stands for a serial that was stale or displaced.
        Ok((Epoch(column(row, 0)?), Some(column(row, 1)?).filter(|number| *number > 0)))
    }
}
