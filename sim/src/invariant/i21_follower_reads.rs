//! I21: no read at a follower is staler than its bound, and a client that tracks its writes reads them.
//!
//! The datanode compares each result with the puts that were acknowledged, in true time (`key_value.rs`), and the
//! client with its own last put (`frontend.rs`).

use super::{Invariant, Moment};

/// Reports what datanodes and clients have recorded.
pub struct FollowerReads;

impl Invariant for FollowerReads {
    fn name(&self) -> &'static str {
        "I21 follower reads"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let broken = moment.world.storage.follower_log(|log| std::mem::take(&mut log.broken));
        broken.into_iter().next().map_or(Ok(()), Err)
    }
}
