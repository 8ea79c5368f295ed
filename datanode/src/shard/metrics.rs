//! The metrics of a node. Without the feature `metrics`, nothing is recorded.

#[cfg(feature = "metrics")]
mod registry;

#[cfg(feature = "metrics")]
pub(crate) use registry::Metrics;

/// A call whose duration and errors are measured.
#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Write,
    Read,
    /// The part of a write before it has the region's write lock.
    Queue,
    Forward,
    Load,
    /// A sidecar's call of the hook `work`.
    #[cfg(feature = "sidecar")]
    Work,
    /// A routed request that a sidecar passes to its application.
    #[cfg(feature = "sidecar")]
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
pub(crate) struct Metrics;

#[cfg(not(feature = "metrics"))]
impl Metrics {
    pub fn new(_: &[Operation]) -> Metrics {
        Metrics
    }

    pub fn observe(&self, _: Operation, _: tokio::time::Instant, _: Option<&super::Error>) {}

    pub(super) fn count_reload(&self, _: ReloadCause) {}
}
