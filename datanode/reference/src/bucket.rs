//! `datanode run --storage`: the settings of a bucket, and the `KeyValue` service over it.

mod backups;
mod commands;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{Epoch, KeyRange, RegionAliveKeeper, RegionId, RegionServer as _, WriteGuard};
use datanode_object::{Error, Location, ObjectRegions, Options};
use metasrv_settings::value;
use tonic::Status;

use super::backend::Backend;
use super::content::ScannedPage;
use super::flags::Reader;

pub use commands::StorageCommand;

/// The settings that have no effect without `--storage`.
const BUCKET_ONLY_SETTINGS: [&str; 7] = [
    "storage-endpoint",
    "storage-region",
    "commit-budget",
    "commit-interval",
    "cache",
    "write-buffer",
    "gc-delay",
];

/// The bucket's location, and the options of the storage engine.
pub struct BucketSettings {
    location: Location,
    options: Options,
}

impl BucketSettings {
    /// Parses the bucket settings. Returns `None` without `--storage`, or after reporting a problem to
    /// `reader`.
    pub fn read(reader: &mut Reader) -> Option<BucketSettings> {
        if !reader.is_given("storage") {
            for name in
                BUCKET_ONLY_SETTINGS.into_iter().filter(|name| reader.is_given(name)).collect::<Vec<_>>()
            {
                reader.problems.push(format!("--{name}: needs --storage s3://BUCKET/PREFIX"));
            }
            return None;
        }
        for name in ["shared", "write-intervals"] {
            if reader.is_given(name) {
                reader.report_problem(name, "cannot be combined with --storage");
            }
        }
        let location = read_location(reader);
        let commit_interval = reader.get("commit-interval", |text| {
            Some(value::duration(text)?)
                .filter(|it| *it <= Options::MAX_COMMIT_INTERVAL)
                .ok_or_else(|| "must be at most 500ms".to_owned())
        });
        let commit_budget = reader.get("commit-budget", |text| {
            let budget = text.trim().parse().ok().filter(|budget| (1..=1_000_000).contains(budget));
            budget.ok_or_else(|| "must be a number of commits a second, from 1 to 1000000".to_owned())
        });
        let cache = reader.get("cache", |text| {
            Some(value::bytes(text)?)
                .filter(|bytes| *bytes >= 1 << 20)
                .ok_or_else(|| "must be at least 1MiB".to_owned())
        });
        let write_buffer = reader.get("write-buffer", |text| {
            Some(value::bytes(text)?)
                .filter(|it| *it >= Options::MIN_WRITE_BUFFER_BYTES)
                .ok_or_else(|| "must be at least 16MiB".to_owned())
        });
        let gc_delay = reader.get("gc-delay", |text| {
            Some(value::duration(text)?)
                .filter(|it| Options::GC_DELAYS.contains(it))
                .ok_or_else(|| "must be from 3s to 7d".to_owned())
        });
        let mut options = Options::default();
        let has_interval = reader.is_given("commit-interval");
        options.commit_interval = if has_interval { commit_interval? } else { Duration::ZERO };
        options.commit_budget = (!has_interval || reader.is_given("commit-budget")).then_some(commit_budget?);
        options.cache_bytes = cache?;
        (options.write_buffer_bytes, options.gc_delay) = (write_buffer?, gc_delay?);
        Some(BucketSettings { location: location?, options })
    }

    /// Checks the bucket and opens the storage.
    ///
    /// # Errors
    /// A message that explains why the bucket cannot be used, and how to fix it.
    pub async fn connect(
        &self,
        node: u64,
        follow_interval: Option<Duration>,
    ) -> Result<Arc<dyn Backend>, String> {
        let mut options = self.options.clone();
        options.node_id = Some(node);
        options.follow_interval = follow_interval.unwrap_or(options.follow_interval);
        let regions = ObjectRegions::connect(&self.location, options)
            .await
            .map_err(|error| unusable_message(&self.location, &error))?;
        let storage = regions.storage().map(|storage| storage.id);
        tracing::info!(storage, location = %self.location, "opened the region storage");
        Ok(Arc::new(regions))
    }
}

fn unusable_message(location: &Location, error: &Error) -> String {
    format!("the storage {location} cannot be used: {error}")
}

/// Parses the bucket's location. Error messages do not quote the values, because a rejected URL may contain
/// credentials.
fn read_location(reader: &mut Reader) -> Option<Location> {
    let Some(text) = reader.text("storage") else {
        reader.problems.push("--storage: must be set, or DATANODE_STORAGE in the environment".to_owned());
        return None;
    };
    let parse = || {
        let mut location: Location = text.parse().map_err(|error| format!("--storage: {error}"))?;
        if let Some(url) = reader.text("storage-endpoint") {
            location =
                location.with_endpoint(&url).map_err(|error| format!("--storage-endpoint: {error}"))?;
        }
        if let Some(region) = reader.text("storage-region") {
            location = location.with_region(&region).map_err(|error| format!("--storage-region: {error}"))?;
        }
        Ok(location)
    };
    parse().map_err(|problem| reader.problems.push(problem)).ok()
}

#[async_trait]
impl Backend for ObjectRegions {
    async fn write(
        &self,
        _: &Arc<RegionAliveKeeper>,
        guard: WriteGuard,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
    ) -> Result<(), Status> {
        match value {
            Some(value) => Ok(self.put(guard, &key, value).await?),
            None => Ok(self.delete(guard, &key).await?),
        }
    }

    async fn get(&self, region: RegionId, key: &[u8]) -> Result<Option<Vec<u8>>, Status> {
        Ok(ObjectRegions::get(self, region, key).await?.map(Vec::from))
    }

    async fn scan(
        &self,
        region: RegionId,
        start: &[u8],
        limit: usize,
        _: Option<&KeyRange>,
    ) -> Result<ScannedPage, Status> {
        let page = ObjectRegions::scan(self, region, start, limit).await?;
        Ok(ScannedPage {
            pairs: page.pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
            more: page.more,
        })
    }

    async fn refresh(&self, _: RegionId, _: Epoch, _: Duration) -> Result<(), Status> {
        Err(Status::failed_precondition(
            "another datanode is the region's writer, and followers on a bucket do not serve reads. Send \
             the read to the writer",
        ))
    }

    fn loads(&self) -> u64 {
        ObjectRegions::loads(self)
    }

    fn read_timeout(&self) -> Option<Duration> {
        Some(Options::default().request_timeout)
    }

    fn outage(&self) -> Option<String> {
        ObjectRegions::outage(self)
    }

    async fn replaced(&self) -> String {
        ObjectRegions::replaced(self).await
    }

    fn attach(&self, keeper: &Arc<RegionAliveKeeper>) {
        ObjectRegions::attach(self, keeper);
    }
}
