//! The state of one region's background work, from which `maintenance.rs` decides the next job.

use std::time::Duration;

use chrono::{DateTime, Utc};
use slatedb::VersionedManifest;
use tokio::time::Instant;

use crate::keys::Span;

/// The interval at which due jobs are started.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// The background state of one region. It is reset when the region gets another engine.
#[derive(Debug)]
pub(crate) struct Schedule {
    pub created: Instant,
    /// The state of each kind of background job, indexed by [`Lane`].
    pub lanes: [LaneState; 2],
    pub survey: Option<Survey>,
    /// The next read of a record with hand-offs, and the pause before it.
    pub poll: (Instant, Duration),
    /// When the next collection can free something.
    pub collect_at: Option<DateTime<Utc>>,
    pub collected_at: Option<DateTime<Utc>>,
    /// When the tables are next checked for a missing one. `None` while nothing points to damage.
    pub verify_at: Option<Instant>,
}

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct LaneState {
    pub is_running: bool,
    pub failures: u32,
    pub retry_at: Option<Instant>,
}

/// A region runs one job of each lane at a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Quick,
    Compaction,
}

/// Facts from one version of a region's manifest, which decide its next compaction and collection.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    pub manifest: u64,
    pub span: Span,
    /// The id of the last flushed log object, and the number of checkpoints without an expiry.
    pub garbage_marks: (u64, usize),
    pub has_many_tombstones: bool,
}

impl Default for Schedule {
    fn default() -> Schedule {
        let now = Instant::now();
        Schedule {
            created: now,
            lanes: Default::default(),
            survey: None,
            poll: (now, TICK),
            collect_at: None,
            collected_at: None,
            verify_at: None,
        }
    }
}

impl Schedule {
    /// Schedules a collection just after `at`. Two collections are at least a third of `gc_delay` apart.
    pub fn collect_by(&mut self, gc_delay: Duration, at: DateTime<Utc>) {
        let earliest =
            self.collected_at.map_or(at, |last| at.max(last + gc_delay / 3)) + Duration::from_secs(1);
        self.collect_at = Some(self.collect_at.map_or(earliest, |known| known.min(earliest)));
    }

    /// A compaction keeps its inputs with a checkpoint that expires.
    pub fn collect_after_expiry(&mut self, gc_delay: Duration, manifest: &VersionedManifest) {
        if let Some(expiry) =
            manifest.checkpoints().iter().filter_map(|checkpoint| checkpoint.expire_time).min()
        {
            self.collect_by(gc_delay, expiry);
        }
    }
}
