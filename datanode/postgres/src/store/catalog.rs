//! The [`Catalog`], which needs no table of its own.
//!
//! `metasrv.ranges` has the name of each keyspace. `metasrv.keyspaces` has the ids of those that exist, so any other id was
//! dropped. Recording a range enters its id there again, which is how a restore cancels a drop.

use async_trait::async_trait;
use datanode::{Catalog, CatalogEntry, Epoch, RegionError};

use super::Postgres;
use crate::sql::column;

#[async_trait]
impl Catalog for Postgres {
    async fn installation(&self) -> Result<u64, RegionError> {
        let rows = self.0.monitor.run("SELECT coalesce(installation, 0) FROM metasrv.storage").await?;
        Ok(rows.first().map_or(Ok(0), |row| column::<i64>(row, 0))?.cast_unsigned())
    }

    async fn entries(&self) -> Result<Vec<String>, RegionError> {
        let sql =
            "SELECT keyspace_id, keyspace, max(epoch), keyspace_id IN (SELECT id FROM metasrv.keyspaces)
                   FROM metasrv.ranges GROUP BY keyspace_id, keyspace";
        let mut entries = Vec::new();
        for row in self.0.reserve.run(sql).await? {
            let id = column::<i64>(&row, 0)?.cast_unsigned();
            entries.push(CatalogEntry::Name(id, column(&row, 1)?));
            if column::<char>(&row, 3)? != 't' {
                entries.push(CatalogEntry::KeyspaceDropped(id, Epoch(column(&row, 2)?)));
            }
        }
        Ok(entries.iter().map(ToString::to_string).collect())
    }

    async fn add_entry(&self, installation: u64, entry: &str) -> Result<(), RegionError> {
        let Some(CatalogEntry::KeyspaceDropped(id, epoch)) = CatalogEntry::parse(entry) else {
            return Ok(());
        };
        let (storage, id) = (self.storage_arguments(installation), id.cast_signed());
        let sql = format!(
            "SELECT metasrv.check_storage({storage}); UPDATE metasrv.keyspaces SET id = 0
             WHERE id = {id} AND NOT EXISTS (SELECT FROM metasrv.ranges WHERE keyspace_id = {id} AND epoch > {epoch})"
        );
        Ok(self.unblocked_pool().run(&sql).await.map(drop)?)
    }
}
