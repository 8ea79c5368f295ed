//! Finds tables that are missing or damaged, and copies what is left of a database that has one.
//!
//! The engine opens such a database without an error. Reads of the table fail, and so does every compaction.

use std::sync::Arc;

use datanode::RegionId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use slatedb::db_cache::moka::{MokaCache, MokaCacheOptions};
use slatedb::manifest::SsTableView;
use slatedb::{PathResolver, RowEntry, SstFile, SstReader, ValueDeletable, VersionedManifest, WriteBatch};

use crate::engine::{Engine, Engines};
use crate::error::Error;
use crate::keys::Span;
use crate::sizes;

/// Requests that are sent at the same time.
const CONCURRENT_READS: usize = 16;

/// The size of the cache of one table.
const CACHE_BYTES: u64 = 16 << 20;

/// The tables of one database.
pub(crate) struct Tables<'a> {
    pub engines: &'a Engines,
    pub region: RegionId,
    pub path: &'a str,
    pub manifest: &'a VersionedManifest,
}

impl Tables<'_> {
    /// Returns the path of a table that is not in the bucket. Sends one request for each table.
    pub async fn find_missing(&self) -> Result<Option<String>, Error> {
        let resolver = PathResolver::new(self.path, self.manifest);
        let paths: Vec<_> =
            self.manifest.all_sst_views().map(|table| resolver.sst_path(&table.sst.id)).collect();
        for path in paths {
            match self.engines.bucket.head(&path).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(Some(path.to_string())),
                found => drop(found?),
            }
        }
        Ok(None)
    }

    /// Describes a table or block that cannot be read. Reads the whole database.
    pub async fn find_unreadable(&self) -> Result<Option<String>, Error> {
        for table in self.manifest.all_sst_views().cloned().collect::<Vec<_>>() {
            let read = async {
                let (file, blocks) = self.open(&table).await?;
                self.read_blocks(&file, blocks).try_for_each(async |_| Ok(())).await
            };
            match read.await {
                Err(Error::Missing { why, .. }) => return Ok(Some(why)),
                read => read?,
            }
        }
        Ok(None)
    }

    /// Writes the rows of all readable blocks to `engine`, from the oldest table to the newest.
    pub async fn copy_readable(&self, engine: &Engine) -> Result<(), Error> {
        let tables: Vec<SsTableView> = self.manifest.all_sst_views().cloned().collect();
        for table in tables.iter().rev() {
            let Some(span) = sizes::visible(table, &Span::all()) else { continue };
            let Some((file, blocks)) = self.skip_lost(self.open(table).await)? else { continue };
            let (mut blocks, mut previous) = (std::pin::pin!(self.read_blocks(&file, blocks)), None);
            while let Some(rows) = blocks.next().await {
                let mut batch = WriteBatch::new();
                for RowEntry { key, value, .. } in self.skip_lost(rows)?.unwrap_or_default() {
                    // The newest version of a key comes first.
                    let is_newest = previous.replace(key.clone()).is_none_or(|previous| previous != key);
                    match value {
                        _ if !is_newest || !span.has(&key) => {}
                        ValueDeletable::Value(value) => batch.put_bytes(key, value),
                        _ => batch.delete(key),
                    }
                }
                if !batch.is_empty() {
                    engine.db.write(batch).await.map_err(|error| self.failure(&error))?;
                }
            }
        }
        Ok(())
    }

    /// Returns a table and the number of its blocks. The shared cache may still have a lost table, so the table gets
    /// its own, for its index.
    async fn open(&self, table: &SsTableView) -> Result<(SstFile, usize), Error> {
        let path = sizes::table_path(self.manifest, table).unwrap_or(self.path);
        let cache = MokaCache::new_with_opts(MokaCacheOptions {
            max_capacity: CACHE_BYTES,
            ..MokaCacheOptions::default()
        });
        let reader = SstReader::new(path, self.engines.bucket.as_store(), Some(Arc::new(cache)), None);
        let file = reader.open_with_handle(table.sst.clone()).map_err(|error| self.failure(&error))?;
        let blocks = file.index().await.map_err(|error| self.failure(&error))?.len();
        Ok((file, blocks))
    }

    fn read_blocks<'a>(
        &'a self,
        file: &'a SstFile,
        blocks: usize,
    ) -> impl stream::Stream<Item = Result<Vec<RowEntry>, Error>> + Send + 'a {
        let read =
            move |number| async move { file.read_block(number).await.map_err(|error| self.failure(&error)) };
        stream::iter(0..blocks).map(read).buffered(CONCURRENT_READS)
    }

    fn skip_lost<T>(&self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        if let Err(Error::Missing { why, .. }) = &read {
            tracing::warn!(region = %self.region, why, "dropping a damaged table or block");
            return Ok(None);
        }
        read.map(Some)
    }

    fn failure(&self, error: &slatedb::Error) -> Error {
        Error::from_engine(self.region, error)
    }
}
