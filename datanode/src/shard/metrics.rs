//! The metrics of a node. Without the feature `metrics`, nothing is recorded.

#[cfg(feature = "metrics")]
mod registry;

#[cfg(feature = "metrics")]
pub(super) use registry::Metrics;

/// A call whose duration and errors are measured.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Write,
    Read,
    /// The part of a write before it has the region's write lock.
    Queue,
    Forward,
    Load,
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
pub(super) struct Metrics;

#[cfg(not(feature = "metrics"))]
impl Metrics {
    pub fn new() -> Metrics {
        Metrics
    }

    pub fn observe(&self, _: Operation, _: tokio::time::Instant, _: Option<&super::Error>) {}

    pub fn count_reload(&self, _: ReloadCause) {}
}
