//! Replaces a damaged database with all that can still be read, after an operator has accepted the loss.
//!
//! | damage | the new database has |
//! | --- | --- |
//! | log objects are missing or damaged | the tables, and the writes of all other log objects |
//! | tables or their blocks are missing or damaged | a copy of all other blocks, and the writes of the log |
//! | the newest manifests are damaged | the same, from the newest intact manifest |
//! | no manifest is left | the older databases that had these keys, and the writes of the log |

use std::cmp::Reverse;
use std::sync::Arc;

use datanode::{Epoch, OpenRequest, RegionId};
use object_store::{ObjectStoreExt as _, PutMode};
use slatedb::{ValueDeletable, VersionedManifest, WalReader, WriteBatch};

use crate::clone::clone_pieces;
use crate::damage::Tables;
use crate::engine::{self, Engine, fresh_path};
use crate::error::Error;
use crate::keys::Span;
use crate::node::Node;
use crate::open::Attempt;
use crate::record::{Piece, Record};
use crate::records::{self, Versioned};
use crate::region::{Claim, Region};

/// The damage that an open has found, with its description.
pub(crate) enum Damage {
    /// The database does not open. Its tables have not been checked.
    Unopenable(String),
    /// The database opens, but [`find_unreadable`] has found a damaged table.
    Table(String),
}

/// Describes a table or block of an open database that cannot be read.
pub(crate) async fn find_unreadable(
    node: &Node,
    region: RegionId,
    claim: &Claim,
) -> Result<Option<String>, Error> {
    let Some(engine) = &claim.engine else { return Ok(None) };
    Tables { engines: &node.engines, region, path: &engine.path, manifest: &engine.db.manifest() }
        .find_unreadable()
        .await
}

/// Replaces the database of `attempted`. The damaged one stays in the bucket.
pub(crate) async fn replace_database(
    node: &Node,
    region: &Region,
    request: &OpenRequest,
    attempted: &Versioned,
    damage: &Damage,
) -> Result<Attempt, Error> {
    let id = region.id;
    let stored = Some(records::load(node.bucket(), id).await?).filter(|stored| stored.version.is_some());
    let stored = stored.unwrap_or_else(|| attempted.clone());
    let is_same = stored.record.database == attempted.record.database
        && stored.record.admits(request.epoch, node.process);
    let Some(database) = stored.record.database.clone().filter(|_| is_same) else {
        return Ok(Attempt::Retry(Box::new(stored)));
    };
    let (Damage::Unopenable(why) | Damage::Table(why)) = damage;
    tracing::warn!(region = %id, database, why, "replacing a damaged database");
    let own = Piece { database: database.clone(), span: Span::all() };
    // Each piece has the number of the last log object that is in its tables.
    let manifest = intact_manifest(node, id, &database).await?;
    let (tables, mut logs) = match &manifest {
        Some(manifest) => (vec![(own, manifest.replay_after_wal_id())], Vec::new()),
        None => (older_pieces(node, id, &stored.record).await?, vec![(own, 0)]),
    };
    let mut damaged = manifest.as_ref().map(|manifest| Tables {
        engines: &node.engines,
        region: id,
        path: &database,
        manifest,
    });
    if let (Damage::Unopenable(_), Some(own)) = (damage, &damaged)
        && own.find_unreadable().await?.is_none()
    {
        damaged = None;
    }
    // A clone would refer to the damaged table too.
    let pieces = tables.iter().filter(|_| damaged.is_none()).map(|(piece, _)| piece.clone()).collect();
    let engine = match clone_pieces(&node.engines, id, request.epoch, pieces).await {
        Ok(Some(engine)) => engine,
        Ok(None) | Err(Error::Missing { .. }) => {
            node.engines.open_fresh(id, &fresh_path(id, request.epoch)).await?
        }
        Err(error) => return Err(error),
    };
    if let Some(damaged) = damaged {
        damaged.copy_readable(&engine).await?;
    }
    logs.splice(..0, tables);
    for (piece, flushed) in &logs {
        replay(node, id, piece, *flushed, &engine).await?;
    }
    engine.flush().await?;
    let mut record = Record {
        claim: rand::random(),
        epoch: request.epoch.0,
        owner: Some(node.process),
        ..stored.record.clone()
    };
    record.abandoned.push(database);
    record.database = Some(engine.path.clone());
    Ok(Attempt::from_swap(records::swap(node.bucket(), id, &stored, record).await?, Some(engine)))
}

/// Returns the newest manifest that can be read. A clone starts from the last one, so an older one is copied to the end.
async fn intact_manifest(
    node: &Node,
    region: RegionId,
    path: &str,
) -> Result<Option<VersionedManifest>, Error> {
    let manifests = node.engines.list_numbered(path, "manifest", 0).await?;
    let last = manifests.keys().next_back().copied().unwrap_or(0);
    for (number, object) in manifests.iter().rev() {
        let read = node.engines.admin(path).read_manifest(Some(*number)).await;
        let manifest = match read.map_err(|error| Error::from_engine(region, &error)) {
            Ok(Some(manifest)) if manifest.initialized() => manifest,
            Ok(_) | Err(Error::Missing { .. }) => continue,
            Err(error) => return Err(error),
        };
        if *number != last {
            let (bytes, next) = (node.bucket().get(&object.location).await?.bytes().await?, last + 1);
            node.bucket()
                .put_unique(
                    &format!("{path}/manifest/{next:020}.manifest").into(),
                    bytes,
                    PutMode::Create.into(),
                )
                .await?;
        }
        return Ok(Some(manifest));
    }
    Ok(None)
}

/// Returns the databases of a region. The one that was opened or written last is at the end.
pub(crate) async fn by_last_write(node: &Node, region: RegionId) -> Result<Vec<String>, Error> {
    let mut databases = Vec::new();
    for path in engine::list_databases(node.bucket(), region).await? {
        let logs = node.engines.list_numbered(&path, "wal", 0).await?;
        let written = logs.values().map(|log| log.last_modified).max();
        databases.push((written, engine::parse_path(&path), path));
    }
    databases.sort();
    Ok(databases.into_iter().map(|(.., path)| path).collect())
}

/// Finds the newest intact databases that had the region's keys before its own was created.
async fn older_pieces(node: &Node, region: RegionId, record: &Record) -> Result<Vec<(Piece, u64)>, Error> {
    let mut candidates: Vec<((Epoch, bool), Piece)> = Vec::new();
    for database in by_last_write(node, region).await?.into_iter().rev() {
        let epoch = engine::parse_path(&database).unwrap_or_default().1;
        candidates.push(((epoch, false), Piece { database, span: record.span() }));
    }
    if let Some(own) = record.range() {
        for (_, other) in records::load_all(node.bucket(), RegionId(0), usize::MAX).await? {
            let Ok(Versioned { record: other, .. }) = other else { continue };
            let Some(range) = other.range().filter(|range| range.keyspace == own.keyspace) else { continue };
            let pieces = other
                .own_pieces(&own.span)
                .into_iter()
                .filter(|piece| Some(&piece.database) != record.database.as_ref());
            // An own database of the same epoch is from before the split that created the other region.
            candidates.extend(pieces.map(|piece| ((Epoch(range.epoch), true), piece)));
        }
    }
    candidates.sort_by_key(|(epoch, _)| Reverse(*epoch));
    let mut found: Vec<(Piece, u64)> = Vec::new();
    for (_, Piece { database, span }) in candidates {
        // A clone takes one span of each database.
        let free = span.subtract(found.iter().map(|(piece, _)| &piece.span)).into_iter().next();
        let Some(span) = free.filter(|_| found.iter().all(|(piece, _)| piece.database != database)) else {
            continue;
        };
        if let Some(manifest) = intact_manifest(node, region, &database).await? {
            found.push((Piece { database, span }, manifest.replay_after_wal_id()));
        }
    }
    Ok(found)
}

/// Applies the writes of each readable log object above `flushed` to `engine`. The writes of one object stay atomic.
async fn replay(
    node: &Node,
    region: RegionId,
    piece: &Piece,
    flushed: u64,
    engine: &Arc<Engine>,
) -> Result<(), Error> {
    let failed = |error: slatedb::Error| Error::from_engine(region, &error);
    let reader = WalReader::new(piece.database.as_str(), node.bucket().as_store());
    let logs = node.engines.list_numbered(&piece.database, "wal", flushed).await?;
    for (number, log) in logs.into_iter().filter(|(_, log)| log.size > 0) {
        let read = async {
            let (mut rows, mut batch) = (reader.get(number).iterator().await?, WriteBatch::new());
            while let Some(row) = rows.next().await? {
                match row.value {
                    _ if !piece.span.has(&row.key) => {}
                    ValueDeletable::Value(value) => batch.put_bytes(row.key, value),
                    _ => batch.delete(row.key),
                }
            }
            Ok(batch)
        };
        match read.await.map_err(failed) {
            Ok(batch) if batch.is_empty() => {}
            Ok(batch) => drop(engine.db.write(batch).await.map_err(failed)?),
            Err(Error::Missing { why, .. }) => {
                tracing::warn!(%region, log = %log.location, why, "dropping a damaged log object")
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
