//! Replaces `bucket.rs` in builds without the feature `object`. Such builds reject `--storage`.

use std::sync::Arc;
use std::time::Duration;

use super::backend::Backend;
use super::flags::Reader;

/// The error for a command or flag that needs a bucket.
pub const NOT_BUILT: &str = "this build has no object storage. Build the datanode with `make build`";

/// Uninhabited placeholder for the bucket settings in a build without object storage.
pub enum BucketSettings {}

impl BucketSettings {
    /// Reports an error to `reader` if `--storage` is set. Always returns `None`.
    pub fn read(reader: &mut Reader) -> Option<BucketSettings> {
        if reader.text("storage").is_some() {
            reader.problems.push(format!("--storage: {NOT_BUILT}"));
        }
        None
    }

    /// Unreachable, because `BucketSettings` has no values in this build.
    pub async fn connect(
        &self,
        _node: u64,
        _follow_interval: Option<Duration>,
    ) -> Result<Arc<dyn Backend>, String> {
        match *self {}
    }
}
