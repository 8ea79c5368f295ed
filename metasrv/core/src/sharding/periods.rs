//! The periods that determine when the sharding planner plans.

use std::time::Duration;

/// Interval between two rounds of the sharding planner.
pub const ROUND: Duration = Duration::from_secs(30);

/// Time for which a new leader only observes loads, because it has no load history yet.
pub const WARM_UP_PERIOD: Duration = Duration::from_secs(120);
