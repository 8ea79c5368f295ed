//! The metrics of a node. Without the feature `metrics`, nothing is recorded.

#[cfg(feature = "metrics")]
mod registry;

#[cfg(feature = "metrics")]
pub use registry::Metrics;

/// A call whose duration and errors are measured.
#[derive(Clone, Copy)]
pub enum Operation {
    /// A write.
    Write,
    /// A read.
    Read,
    /// The part of a write before it has the region's write lock.
    Queue,
    /// A request to another node.
    Forward,
    /// The loading of a region's state.
    Load,
    /// A call that lets an application work on a region.
    #[cfg(feature = "internal")]
    Work,
    /// A routed request that is passed to an application.
    #[cfg(feature = "internal")]
    Request,
}

impl Operation {
    /// The operations of the shard layer.
    pub const OF_SHARDS: [Operation; 5] =
        [Operation::Write, Operation::Read, Operation::Queue, Operation::Forward, Operation::Load];
}

/// The reason why a state was discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReloadCause {
    UnknownOutcome,
    Panic,
    Rewind,
    Request,
    FollowerGap,
}

impl ReloadCause {
    pub fn name(self) -> &'static str {
        match self {
            ReloadCause::UnknownOutcome => "unknown_outcome",
            ReloadCause::Panic => "panic",
            ReloadCause::Rewind => "rewind",
            ReloadCause::Request => "request",
            ReloadCause::FollowerGap => "follower_gap",
        }
    }
}

#[cfg(not(feature = "metrics"))]
pub struct Metrics;

#[cfg(not(feature = "metrics"))]
impl Metrics {
    pub fn new(_: &[Operation]) -> Metrics {
        Metrics
    }

    pub fn observe(&self, _: Operation, _: tokio::time::Instant, _: Option<&super::Error>) {}

    pub(super) fn count_reload(&self, _: ReloadCause) {}
}
