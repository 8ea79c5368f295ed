//! The followers of a region, as JSON fields and as table cells.

use metasrv_proto::admin::{RegionFollower, Route};
use serde::Serialize;

use super::text::{cell, format_span, non_empty};

/// The state of a follower about which no leader has reported.
pub const UNKNOWN_STATE: &str = "unknown";

/// Lag in milliseconds from which tables omit the tenths of a second.
const COARSE_LAG_MS: u64 = 60_000;

/// One follower of a region. JSON fields appear in this order.
#[derive(Serialize)]
pub struct FollowerRow {
    /// Id of the datanode that has the follower.
    node_id: u64,
    /// The follower's state: `warm`, `loading`, `failed`, `pending`, `absent` or `unknown`. The state is
    /// `unknown` while there is no leader. See docs/operate/followers.md.
    state: String,
    /// Upper bound on how far the follower lags behind the region's writer. Null unless `state` is `warm`.
    lag_ms: Option<u64>,
    /// The last error of a failed follower. Null in the other states.
    error: Option<String>,
}

impl From<RegionFollower> for FollowerRow {
    fn from(follower: RegionFollower) -> FollowerRow {
        let RegionFollower { node_id, state, lag_ms, error } = follower;
        FollowerRow { node_id, state, lag_ms, error: non_empty(error) }
    }
}

/// The wanted and the assigned followers of a region. Rows include these JSON fields.
#[derive(Serialize)]
pub struct Followers {
    /// Number of followers (read-only copies) that the region should have, as configured for the region or
    /// its keyspace. Always set, except that `keyspace show` prints null if no leader responded.
    wanted_followers: Option<u32>,
    /// The region's followers, which are read-only copies on other datanodes.
    followers: Vec<FollowerRow>,
}

impl Followers {
    /// Builds the fields from a replica's list of a region's followers.
    pub fn new(wanted: u32, followers: Vec<RegionFollower>) -> Followers {
        let followers = followers.into_iter().map(FollowerRow::from).collect();
        Followers { wanted_followers: Some(wanted), followers }
    }

    /// Builds the fields from a route, which has no states. Omits a datanode that is only a migration's target.
    pub fn from_route(route: &Route) -> Followers {
        let tailing = route.followers.iter().filter(|follower| follower.tails);
        let row =
            |node_id| FollowerRow { node_id, state: UNKNOWN_STATE.to_owned(), lag_ms: None, error: None };
        Followers { wanted_followers: None, followers: tailing.map(|it| row(it.node_id)).collect() }
    }

    /// Returns a cell such as `2 (warm, lag 0.4s), 1 unplaced`. Returns an empty string if the region neither
    /// has nor wants followers.
    pub fn describe(&self) -> String {
        let assigned = u32::try_from(self.followers.len()).unwrap_or(u32::MAX);
        let unplaced = self.wanted_followers.unwrap_or_default().saturating_sub(assigned);
        let each = self.followers.iter().map(|it| describe_follower(it.node_id, &it.state, it.lag_ms));
        each.chain((unplaced > 0).then(|| format!("{unplaced} unplaced"))).collect::<Vec<_>>().join(", ")
    }

    /// Returns a cell with the errors of the failed followers, or an empty string if none has failed.
    pub fn describe_errors(&self) -> String {
        let describe =
            |it: &FollowerRow| Some(format!("datanode {}: {}", it.node_id, cell(it.error.as_ref()?)));
        self.followers.iter().filter_map(describe).collect::<Vec<_>>().join("; ")
    }
}

/// Formats a follower as its datanode's id, with its state and its lag if that is known.
pub fn describe_follower(node_id: u64, state: &str, lag_ms: Option<u64>) -> String {
    let lag = lag_ms.map_or_else(String::new, |lag_ms| format!(", lag {}", format_lag(lag_ms)));
    format!("{node_id} ({}{lag})", cell(state))
}

/// Formats a lag in milliseconds. Below a minute, it is rounded up to a tenth of a second.
pub fn format_lag(lag_ms: u64) -> String {
    if lag_ms >= COARSE_LAG_MS {
        return format_span(lag_ms);
    }
    let tenths = lag_ms.div_ceil(100);
    format!("{}.{}s", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::RouteFollower;

    use super::*;

    fn follower(node_id: u64, state: &str, lag_ms: Option<u64>, error: &str) -> RegionFollower {
        RegionFollower { node_id, state: state.to_owned(), lag_ms, error: error.to_owned() }
    }

    #[test]
    fn a_cell_has_each_follower_and_the_number_without_a_datanode() {
        let listed = vec![follower(2, "warm", Some(301), ""), follower(3, "failed", None, "disk\nfull")];
        let followers = Followers::new(3, listed.clone());
        assert_eq!(followers.describe(), "2 (warm, lag 0.4s), 3 (failed), 1 unplaced");
        assert_eq!(followers.describe_errors(), "datanode 3: disk\\nfull");
        assert_eq!(
            Followers::new(1, listed).describe(),
            "2 (warm, lag 0.4s), 3 (failed)",
            "a copy is moving"
        );
        assert_eq!(Followers::new(0, Vec::new()).describe(), "");
    }

    #[test]
    fn the_target_of_a_migration_is_not_a_follower() {
        let entry = |node_id, tails| RouteFollower { node_id, tails, ..RouteFollower::default() };
        let route = Route { followers: vec![entry(4, false), entry(2, true)], ..Route::default() };
        assert_eq!(Followers::from_route(&route).describe(), "2 (unknown)");
    }

    #[test]
    fn a_short_lag_is_rounded_up() {
        assert_eq!([0, 1, 1_000, 2_950, 120_000].map(format_lag), ["0.0s", "0.1s", "1.0s", "3.0s", "2m"]);
    }
}
