//! Time in the models. Real time advances in ticks of one second, and each clock has its own rate.
//!
//! A state stores no instants, only the time until a deadline or since an event, in [`Units`] of the clock that
//! measures it. A state therefore does not depend on how long the system has run, and the number of states is finite
//! without a time limit. The core takes instants, so the models always pass [`NOW`] as the current time, and convert
//! stored durations to instants before or after it.
//!
//! The largest error in a clock's rate, ρ, is 50 % instead of production's 1 %. The core's formulas are the same, but
//! at 50 % each correction for drift moves a deadline by at least one tick, so a search notices a missing correction.

use std::time::Duration;

use metasrv_core_proof::guard;
use metasrv_core_proof::time::BootTime;
use metasrv_core_proof::timing::Timing;

/// A duration in half seconds, as measured by one clock.
pub type Units = u8;

/// The length of one unit.
const UNIT: Duration = Duration::from_millis(500);

/// The largest error in a clock's rate (ρ) in the models, in percent.
const DRIFT_PERCENT: u32 = 50;

/// The current time on every clock.
pub const NOW: BootTime = BootTime::from_millis(1_000_000);

/// The rate of a clock relative to real time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Rate {
    /// The slowest rate allowed: half of real time.
    Slow,
    /// The fastest rate allowed: 1.5 times real time.
    Fast,
}

impl Rate {
    /// Returns the number of units by which the clock advances in one tick.
    pub fn tick(self) -> Units {
        match self {
            Rate::Slow => 1,
            Rate::Fast => 3,
        }
    }
}

/// Returns the timing settings of the models, which are as short as their required ratios allow. With a shorter
/// election TTL, a leader with a fast clock would lead for less than one tick.
pub fn timing() -> Timing {
    Timing {
        election_ttl: Duration::from_secs(5),
        region_lease: Duration::from_secs(3),
        heartbeat_interval: Duration::from_secs(1),
        full_rate_nodes: 10_000,
    }
}

/// Makes the core use the models' clock drift in its formulas. Call this before any search.
pub fn set_drift() {
    guard::set_drift_percent(DRIFT_PERCENT);
}

/// Converts `count` units to a duration.
pub fn units(count: Units) -> Duration {
    UNIT.saturating_mul(u32::from(count))
}

/// Returns the instant `left` units after [`NOW`].
pub fn after(left: Units) -> BootTime {
    NOW + units(left)
}

/// Returns the instant `passed` units before [`NOW`].
pub fn ago(passed: Units) -> BootTime {
    NOW.before(units(passed))
}

/// Returns the units from [`NOW`] to `until`. Rounds up, because clocks advance only by whole units.
pub fn left(until: BootTime) -> Units {
    Units::try_from(until.since(NOW).as_nanos().div_ceil(UNIT.as_nanos())).unwrap_or(Units::MAX)
}

/// Returns the units from `since` to [`NOW`], rounded down.
pub fn passed(since: BootTime) -> Units {
    Units::try_from(NOW.since(since).as_nanos() / UNIT.as_nanos()).unwrap_or(Units::MAX)
}
