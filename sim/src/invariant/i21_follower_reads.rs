//! I21: a read at a follower sees every put that was acknowledged more than `max_age` before the read. A
//! client that uses `Router::tracking_writes` always reads its own writes.
//!
//! The datanode compares each result with the acknowledged puts, in true time (`key_value.rs`). It allows for
//! a clock that is 1 % slow, and for two ticks. The client compares each read of a key that it has just
//! written with that put (`frontend.rs`). This check reports their findings after every tick. It also reports
//! a successful `follow` of a region that has no open copy (`copies.rs`).

use super::{Invariant, Moment};

/// Checks I21, by reporting the violations that datanodes and clients have recorded.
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
