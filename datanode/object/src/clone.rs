//! Builds a database from key ranges of others. The clone refers to their tables, and copies no data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{Epoch, RegionId};
use object_store::path::Path;
use slatedb::wal::{WalAdmin, WalError, WalFileRange, WalGc};
use slatedb::{CloneSourceSpec, VersionedManifest};

use crate::engine::{Engine, Engines, fresh_path};
use crate::error::Error;
use crate::keys::Span;
use crate::record::Piece;

/// Clones the pieces into a fresh path and opens the result. Returns `None` if there are no pieces.
///
/// The sources' logs are ignored, so every write to these keys must already be in a table.
pub(crate) async fn clone_pieces(
    engines: &Engines,
    region: RegionId,
    epoch: Epoch,
    pieces: Vec<Piece>,
) -> Result<Option<Arc<Engine>>, Error> {
    // The engine takes each source once.
    let mut spans = BTreeMap::<String, Span>::new();
    for Piece { database, span } in pieces {
        spans.entry(database).and_modify(|known| *known = known.hull(&span)).or_insert(span);
    }
    let mut sources = spans
        .iter()
        .map(|(database, span)| CloneSourceSpec::new(database.as_str()).with_projection_range(span.bounds()));
    let Some(first) = sources.next() else { return Ok(None) };
    let path = fresh_path(region, epoch);
    let scope = engines.bucket.scoped();
    scope.0.set_private_path(Some(&path));
    let builder = engines.admin_through(&scope.0, &path).create_clone_builder_from_source(first);
    let builder = sources.fold(builder, |builder, source| builder.with_source(source));
    let builder = builder
        .with_wal_admin(Arc::new(WithoutLog))
        .with_system_clock(Arc::clone(&engines.clock))
        .with_seed(rand::random());
    builder.build().await.map_err(|error| match Error::from_engine(region, &error) {
        Error::Missing { why, .. } => {
            let sources: Vec<&str> = spans.keys().map(String::as_str).collect();
            Error::Missing { region, why: format!("cloning {} failed: {why}", sources.join(" and ")) }
        }
        error => error,
    })?;
    engines.open_fresh(region, &path).await.map(Some)
}

/// Tells the engine that a source has no log. The source of a split goes on writing its other keys, and the engine would refuse to
/// project a database that has log objects.
struct WithoutLog;

#[async_trait]
impl WalAdmin for WithoutLog {
    fn garbage_collector(&self, _: &Path) -> Arc<dyn WalGc> {
        Arc::new(WithoutLog)
    }

    async fn delete_wal(&self, _: &Path, _: bool) -> Result<Vec<String>, WalError> {
        Ok(Vec::new())
    }

    async fn is_empty(&self, _: &Path, _: u64, _: u64) -> Result<bool, WalError> {
        Ok(true)
    }

    async fn clone_wal(&self, _: &Path, _: VersionedManifest, _: &Path) -> Result<(u64, u64), WalError> {
        Ok((0, 0))
    }
}

#[async_trait]
impl WalGc for WithoutLog {
    async fn collect(&self, _: Vec<WalFileRange>, _: Duration, _: bool) -> Result<(), WalError> {
        Ok(())
    }
}
