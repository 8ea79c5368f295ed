//! The [`Serials`] in the table `metasrv.serials`. `schema/additions-1.sql` has its functions.

use async_trait::async_trait;
use datanode::shard::{Claim, Error, KeyRange, Result, Serial, Serials};
use datanode::{DurableState, Epoch, RegionId};
use tokio_postgres::SimpleQueryRow;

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
        self.renew_serial_above(&[], claim, keyspace, range, number).await
    }

    async fn renew_serial_above(
        &self,
        required: &[(RegionId, DurableState)],
        claim: Claim,
        keyspace: &str,
        range: &KeyRange,
        number: u64,
    ) -> Result<Serial> {
        let require = |(region, served): &(RegionId, DurableState)| {
            let (region, DurableState { epoch, position, .. }) = (region.0.cast_signed(), served);
            format!("SELECT metasrv.require_serial({region}, {epoch}, {position}); ")
        };
        let checks: String = required.iter().map(require).collect();
        let (arguments, start, end) = (claim_arguments(claim), bytea(&range.start), bytea(&range.end));
        let sql = format!(
            "{checks}SELECT metasrv.renew_serial({arguments}, {}, {start}, {end}, {number})",
            text(keyspace)
        );
        let rows = self.take_regions(&sql, &claimable(claim)).await?;
        serial(rows.last().ok_or_else(|| Error::failed("metasrv.renew_serial returned no row"))?, 0)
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

    async fn stored_state(&self, region: RegionId) -> Result<DurableState> {
        let sql = format!(
            "SELECT epoch, number FROM (SELECT WHERE metasrv.require_primary()) primary_server
             LEFT JOIN metasrv.serials ON region = {}",
            region.0.cast_signed()
        );
        let rows = self.0.monitor.run(&sql).await?;
        rows.first().map_or(Ok(DurableState::default()), |row| parse_state(row, 0))
    }

    fn adopts_rewinds(&self) -> bool {
        self.0.setup.options.adopt_rewinds
    }
}

/// Parses an epoch, and the serial in the next column. Both are NULL for a region without a serial.
pub(super) fn parse_state(row: &SimpleQueryRow, first_column: usize) -> Result<DurableState> {
    match row.get(first_column) {
        Some(_) => Ok(DurableState::new(Epoch(column(row, first_column)?), column(row, first_column + 1)?)),
        None => Ok(DurableState::default()),
    }
}
