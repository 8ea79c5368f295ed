//! Publishes the number of followers by state, and warns while wanted followers are missing.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::follower::plan::Census;
use metasrv_core::time::BootTime;

use metasrv_leader::Leader;

/// Time for which followers may be loading or waiting for a datanode to return before they count as missing.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Interval at which the warning is raised again, so that it does not expire.
const RAISE_INTERVAL: Duration = Duration::from_secs(5);

/// The latest census, and the state of its warning.
#[derive(Default)]
pub struct MissingFollowers {
    census: Census,
    /// Since when not all wanted followers have been warm.
    incomplete_since: Option<BootTime>,
    /// When the warning was last raised. `None` if it is not raised.
    raised_at: Option<BootTime>,
}

impl MissingFollowers {
    /// Returns whether the last pass found no wanted follower.
    pub fn is_idle(&self) -> bool {
        self.census.wanted == 0
    }

    /// Adopts the census of a pass.
    pub fn update(&mut self, leader: &Leader, census: Census, now: BootTime) {
        leader.metrics().set_follower_gauges(&census);
        self.incomplete_since = (census.warm < census.wanted).then(|| self.incomplete_since.unwrap_or(now));
        if std::mem::replace(&mut self.census, census) != census {
            self.raised_at = self.raised_at.map(|_| BootTime::ZERO);
        }
        self.report(leader, now);
    }

    /// Raises or clears the warning.
    pub fn report(&mut self, leader: &Leader, now: BootTime) {
        let Census { wanted, warm, loading, failed, absent, unplaced, .. } = self.census;
        let is_overdue = self.incomplete_since.is_some_and(|since| now.since(since) >= GRACE_PERIOD);
        if failed + unplaced == 0 && !is_overdue {
            if self.raised_at.take().is_some() {
                leader.metrics().found.clear(Kind::FollowersMissing, "");
            }
            return;
        }
        if self.raised_at.is_some_and(|at| at != BootTime::ZERO && now.since(at) < RAISE_INTERVAL) {
            return;
        }
        let parts = [
            (unplaced, "without an eligible datanode"),
            (absent, "on absent datanodes"),
            (failed, "failed"),
            (loading, "loading or lagging"),
        ];
        let parts: String =
            parts.iter().filter(|it| it.0 > 0).map(|(count, why)| format!(", {count} {why}")).collect();
        let what = format!(
            "{warm} of {wanted} followers are warm{parts}. A failover without a warm follower must load \
             the region first"
        );
        leader.metrics().found.raise(Kind::FollowersMissing, "", &what, now);
        self.raised_at = Some(now);
    }
}
