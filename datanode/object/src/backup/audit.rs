//! Finds what the records of a backup do not show: databases that they should name, and regions that have no record.

use std::collections::{BTreeMap, BTreeSet};

use datanode::RegionId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_proto::admin::Region;
use object_store::ObjectStore as _;

use super::coverage::{Coverage, Gap, Routes};
use super::cut::Plan;
use super::list;
use super::transfer::{CONCURRENT_OBJECTS, persist};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::keys::Span;
use crate::names::{self, Kind};
use crate::record::Record;
use crate::{engine, records};

/// The regions that cannot be backed up, each with the reason.
pub(super) type Damage = BTreeMap<RegionId, String>;

pub(super) struct Audit<'a> {
    pub bucket: &'a Bucket,
    pub skipped: &'a BTreeSet<RegionId>,
    /// `None` unless they are of the storage's installation.
    pub routes: Option<&'a Routes>,
    /// The ids under which metasrv may know the storage. They differ in a copy.
    pub storage_ids: [&'a str; 2],
}

impl Audit<'_> {
    /// Returns the regions whose record is missing, or older than their data.
    pub async fn find_damage(&self, plan: &Plan) -> Result<Damage, Error> {
        let (bucket, folder) = (self.bucket, engine::FOLDER.into());
        let top = persist(bucket, || async { Ok(bucket.list_with_delimiter(Some(&folder)).await?) }).await?;
        let ids = top.common_prefixes.iter().filter_map(|path| names::plain_number(path.filename()?));
        let ids: Vec<RegionId> = ids.map(RegionId).filter(|id| !self.skipped.contains(id)).collect();
        let inspect = |id: RegionId| async move {
            let why = match plan.records.get(&id) {
                Some(record) => self.find_newer_database(id, record).await?,
                None => self.find_unrecorded_database(id).await?,
            };
            Ok::<_, Error>(why.map(|why| (id, why)))
        };
        let found: Vec<_> =
            stream::iter(ids).map(inspect).buffer_unordered(CONCURRENT_OBJECTS).try_collect().await?;
        // A region gets its record before its first lease.
        let has_served = |route: &&Region| route.writable && self.is_here(route);
        let unrecorded = self.routed().filter(has_served).map(|route| RegionId(route.region_id));
        let unrecorded = unrecorded.filter(|id| !plan.records.contains_key(id) && !self.skipped.contains(id));
        Ok(unrecorded.map(|id| (id, lacks_record(id))).chain(found.into_iter().flatten()).collect())
    }

    /// The region's folder was listed before this call, and a record is older than its databases. So a new region is not mistaken.
    async fn find_unrecorded_database(&self, id: RegionId) -> Result<Option<String>, Error> {
        let loaded = persist(self.bucket, || records::load_each(self.bucket, vec![id])).await?;
        if !loaded.values().any(|stored| stored.as_ref().is_ok_and(|stored| stored.version.is_none())) {
            return Ok(None);
        }
        let objects = list(self.bucket, &format!("{}/{id}", engine::FOLDER)).await?;
        let data = objects
            .iter()
            .find(|it| matches!(Kind::of_object(it), Some(Kind::Log | Kind::Table | Kind::Manifest)));
        let database = data.map(|object| names::database_of(object.location.as_ref()));
        Ok(database.map(|path| format!("the database {path} exists, but {}", lacks_record(id))))
    }

    /// A database gets writes only after the record names it, and a clone that was never entered has no tables of its own.
    async fn find_newer_database(&self, id: RegionId, record: &Record) -> Result<Option<String>, Error> {
        if record.deleted {
            return Ok(None);
        }
        let paths = persist(self.bucket, || engine::list_databases(self.bucket, id)).await?;
        for path in paths.iter().filter(|path| is_newer(path, record)) {
            let objects = list(self.bucket, path).await?;
            if objects.iter().any(|object| matches!(Kind::of_object(object), Some(Kind::Log | Kind::Table)))
                && self.load(id).await?.is_none_or(|now| is_newer(path, &now))
            {
                return Ok(Some(format!(
                    "its record {} is older than its database {path}",
                    records::path(id)
                )));
            }
        }
        Ok(None)
    }

    /// Returns the keys that the backup lacks, and that neither a route nor a skipped region accounts for.
    pub async fn find_gaps(&self, plan: &Plan) -> Result<Vec<Gap>, Error> {
        let mut coverage = Coverage::new(&plan.records, &plan.catalog);
        let mut unknown_ranges = 0;
        for id in self.skipped {
            match self.load(*id).await? {
                Some(record) => coverage.add_record(*id, &record),
                None => unknown_ranges += usize::from(self.routed().all(|route| route.region_id != id.0)),
            }
        }
        if let Some(routes) = self.routes {
            // Routes that all name another storage do not describe this one, which may be its outdated original.
            let is_in_use = self.routed().any(|route| self.is_here(route));
            // The route of a region that has never been opened names no storage.
            coverage.apply_routes(routes, |route| {
                let is_due = if is_in_use { self.is_here(route) } else { !route.storage.is_empty() };
                is_due && !self.skipped.contains(&RegionId(route.region_id))
            });
        }
        let gaps = coverage.gaps();
        // Each skipped region whose keys nothing shows accounts for one gap.
        Ok(if gaps.len() <= unknown_ranges { Vec::new() } else { gaps })
    }

    /// Returns the regions to which metasrv routes the keys of these gaps.
    pub fn blame(&self, gaps: &[Gap]) -> Damage {
        let has_keys = |route: &Region, gap: &Gap| {
            let range = route.range.as_ref().filter(|range| range.keyspace_id == gap.keyspace);
            range.and_then(Span::from_range).is_some_and(|span| span.intersect(&gap.span).is_some())
        };
        let blame = |route: &Region| {
            let gap = gaps.iter().find(|gap| has_keys(route, gap))?;
            Some((RegionId(route.region_id), format!("no record has {gap}")))
        };
        self.routed().filter_map(blame).collect()
    }

    fn routed(&self) -> impl Iterator<Item = &Region> {
        self.routes.into_iter().flat_map(|routes| &routes.regions)
    }

    fn is_here(&self, route: &Region) -> bool {
        self.storage_ids.contains(&route.storage.as_str())
    }

    /// Returns `None` if the record is missing or damaged.
    async fn load(&self, id: RegionId) -> Result<Option<Record>, Error> {
        persist(self.bucket, || records::load_intact(self.bucket, id)).await
    }
}

/// Returns whether the database at `path` is from a later state of the region than `record`.
fn is_newer(path: &str, record: &Record) -> bool {
    let epoch = |path: &str| engine::parse_path(path).map_or(0, |(_, epoch)| epoch.0);
    !record.deleted
        && epoch(path) >= record.epoch
        && record.databases().all(|named| epoch(named) < epoch(path))
}

fn lacks_record(id: RegionId) -> String {
    format!("its record {} is missing", records::path(id))
}
