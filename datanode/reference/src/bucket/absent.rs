//! Replaces `bucket.rs` in a build without the feature `object`, which refuses `--storage`.

use std::sync::Arc;

use super::backend::Backend;
use super::flags::Reader;

/// Such a build has no bucket.
pub enum BucketSettings {}

impl BucketSettings {
    /// Reports `--storage` as a problem.
    pub fn read(reader: &mut Reader) -> Option<BucketSettings> {
        if reader.text("storage").is_some() {
            reader.problems.push(
                "--storage: this build has no object storage. Build the datanode with `make build`"
                    .to_owned(),
            );
        }
        None
    }

    /// Cannot be called.
    pub async fn connect(&self) -> Result<Arc<dyn Backend>, String> {
        match *self {}
    }
}
