//! `metactl route list` and `metactl route watch`: show the routes that replicas serve to frontends.
//!
//! These commands need no leader. In contrast, `region list` comes from the leader, which knows whether each
//! region is writable right now.

use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::format::{format_duration, unknown_id};
use metasrv_client::{ClientError, Route, RouteCache, RouteChange, RouteState};
use metasrv_proto::admin::Region;
use metasrv_report::follower::{UNKNOWN_STATE, describe_follower};
use metasrv_report::text::{Timestamp, cell};
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_list, print_or_closed, print_stderr, render_json};
use crate::session::Session;

/// Age at which cached routes count as stale. Replicas report an age only above this, and a connected cache
/// is always younger.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// Time limit for finding an up-to-date replica after a stale one has responded.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval between checks of the route cache's age while searching for an up-to-date replica.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);

/// Time limit for fetching the followers' states from the leader.
const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// One row of `metactl route list`. JSON fields appear in this order.
#[derive(Serialize)]
struct RouteRow {
    /// Id of the region.
    region_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// Address of the datanode that holds the region. Empty if unknown.
    node_addr: String,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// The region's group, a label for related regions that metasrv spreads over zones and hosts. Empty if
    /// the region has none.
    group: String,
    /// The revision of the metadata at which the route last changed.
    revision: u64,
    /// `serving`, `moving` (a migration is running), `leader_ended` (the process of the region's datanode has
    /// exited) or `unknown` (a state of a later version).
    state: &'static str,
    /// The datanodes that have a read-only copy of the region. If the region is migrating, the datanode to
    /// which it moves comes first.
    followers: Vec<Follower>,
    /// Age of the replica's cached copy of the route. Present only if no replica can reach etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
}

/// A datanode that has the region open without the right to write.
#[derive(Serialize)]
struct Follower {
    /// Id of the datanode.
    node_id: u64,
    /// Address of the datanode.
    node_addr: String,
    /// Whether a running migration moves the region to this datanode.
    is_target: bool,
    /// The follower's state, as in `metactl region list`. Always `unknown` in `route watch`, and while there
    /// is no leader. Null if the datanode has a copy only because the region is migrating to it.
    state: Option<String>,
    /// Upper bound on how far the follower lags behind the region's writer. Null unless `state` is `warm`.
    lag_ms: Option<u64>,
}

impl Row for RouteRow {
    const COLUMNS: &'static [Column<RouteRow>] = &[
        Column {
            title: "REGION",
            visibility: Visibility::Always,
            cell: |route, _| route.region_id.to_string(),
        },
        Column { title: "NODE", visibility: Visibility::Always, cell: |route, _| route.node_id.to_string() },
        Column {
            title: "NODE ADDR",
            visibility: Visibility::Always,
            cell: |route, _| cell(&route.node_addr),
        },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |route, _| route.epoch.to_string() },
        Column { title: "STATE", visibility: Visibility::Always, cell: |route, _| route.state.to_owned() },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::Wide,
            cell: |route, _| format_followers(&route.followers),
        },
        Column {
            title: "FOLLOWER STATES",
            visibility: Visibility::IfSet,
            cell: |route, _| route.describe_states(),
        },
        Column { title: "GROUP", visibility: Visibility::Wide, cell: |route, _| cell(&route.group) },
        Column {
            title: "REVISION",
            visibility: Visibility::Wide,
            cell: |route, _| route.revision.to_string(),
        },
    ];
}

impl From<Route> for RouteRow {
    fn from(route: Route) -> RouteRow {
        RouteRow {
            region_id: route.region_id,
            node_id: route.node_id,
            node_addr: route.node_addr.to_string(),
            epoch: route.epoch,
            group: route.group.to_string(),
            revision: route.revision,
            state: match route.state {
                RouteState::Serving => "serving",
                RouteState::Moving => "moving",
                RouteState::LeaderEnded => "leader_ended",
                RouteState::Unknown => "unknown",
            },
            followers: route
                .followers
                .iter()
                .enumerate()
                .map(|(position, follower)| {
                    // The target of a migration comes first. The others are followers.
                    let is_target = position == 0 && route.state == RouteState::Moving;
                    Follower {
                        node_id: follower.node_id,
                        node_addr: follower.node_addr.to_string(),
                        is_target,
                        state: (!is_target).then(|| UNKNOWN_STATE.to_owned()),
                        lag_ms: None,
                    }
                })
                .collect(),
            age_ms: None,
        }
    }
}

impl RouteRow {
    /// Takes the followers' states from the leader's list, which must be sorted by region id.
    fn add_states(&mut self, regions: &[Region]) {
        let at = regions.binary_search_by_key(&self.region_id, |region| region.region_id).ok();
        let Some(region) = at.and_then(|at| regions.get(at)) else { return };
        for follower in &mut self.followers {
            let reported = region.followers.iter().find(|reported| reported.node_id == follower.node_id);
            follower.state = reported.map(|reported| reported.state.clone());
            follower.lag_ms = reported.and_then(|reported| reported.lag_ms);
        }
    }

    fn describe_states(&self) -> String {
        let describe = |it: &Follower| Some(describe_follower(it.node_id, it.state.as_ref()?, it.lag_ms));
        self.followers.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
    }
}

fn format_followers(followers: &[Follower]) -> String {
    let ids: Vec<String> = followers.iter().map(|follower| follower.node_id.to_string()).collect();
    ids.join(", ")
}

/// One line of `metactl route watch`.
#[derive(Serialize)]
struct RouteUpdate {
    /// Time at which `metactl` received the update.
    at: Timestamp,
    /// `changed` (the route changed), `dropped` (the region was dropped) or `known` (the line is part of a
    /// listing of all routes). The command lists all routes when it starts, and again if it has missed
    /// changes.
    change: &'static str,
    /// Id of the region.
    region_id: u64,
    /// The region's route. Absent if the region was dropped.
    #[serde(flatten)]
    route: Option<RouteDetails>,
}

/// The route fields in a line of `metactl route watch`.
#[derive(Serialize)]
struct RouteDetails {
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// Address of the datanode that holds the region. Empty if unknown.
    node_addr: String,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// The region's group, a label for related regions that metasrv spreads over zones and hosts. Empty if
    /// the region has none.
    group: String,
    /// The revision of the metadata at which the route last changed.
    revision: u64,
    /// The route's state, as in `metactl route list`.
    state: &'static str,
    /// The datanodes that have a read-only copy of the region. If the region is migrating, the datanode to
    /// which it moves comes first.
    followers: Vec<Follower>,
}

impl RouteUpdate {
    fn from_route(at_ms: u64, change: &'static str, route: Route) -> RouteUpdate {
        let RouteRow { region_id, node_id, node_addr, epoch, group, revision, state, followers, .. } =
            RouteRow::from(route);
        let route = Some(RouteDetails { node_id, node_addr, epoch, group, revision, state, followers });
        RouteUpdate { at: Timestamp(at_ms), change, region_id, route }
    }

    fn dropped(at_ms: u64, region_id: u64) -> RouteUpdate {
        RouteUpdate { at: Timestamp(at_ms), change: "dropped", region_id, route: None }
    }

    fn line(&self, format: Format) -> Result<String, Failure> {
        if matches!(format, Format::Json | Format::Jsonl) {
            return render_json(self, Format::Jsonl);
        }
        let RouteUpdate { change, region_id, route, .. } = self;
        Ok(match route {
            Some(RouteDetails { node_id, node_addr, epoch, revision, state, .. }) => {
                let addr = cell(node_addr);
                format!(
                    "{revision:<10}  {change:<8}  {region_id:<10}  {node_id:<8}  {epoch:<6}  {state:<12}  {addr}\n"
                )
            }
            None => format!("{:<10}  {change:<8}  {region_id}\n", ""),
        })
    }
}

/// Lists all routes, or that of one region.
pub async fn list(session: &Session, region: Option<u64>) -> Result<(), Failure> {
    let cache = open_route_cache(session).await?;
    let age_ms = note_age(stale_age_ms(&cache));
    let mut rows: Vec<RouteRow> = cache
        .all()
        .into_iter()
        .filter(|route| is_wanted(region, route.region_id))
        .map(|route| RouteRow { age_ms, ..RouteRow::from(route) })
        .collect();
    if let Some(region) = region.filter(|_| rows.is_empty()) {
        return Err(Failure::new(Exit::NotFound, unknown_region(&cache, region)));
    }
    // States are optional: routes are also shown without a leader, or without permission to list regions.
    if rows.iter().flat_map(|row| &row.followers).any(|follower| !follower.is_target) {
        let node = region.and(rows.first()).map(|row| row.node_id);
        if let Ok(Ok(list)) =
            tokio::time::timeout(STATE_QUERY_TIMEOUT, session.admin().list_regions(node)).await
        {
            rows.iter_mut().for_each(|row| row.add_states(&list.regions));
        }
    }
    print_list(&rows, session.format)
}

/// Prints all routes and then every change, until Ctrl-C or until stdout is closed.
pub async fn watch(session: &Session, region: Option<u64>) -> Result<(), Failure> {
    let cache = open_route_cache(session).await?;
    note_age(stale_age_ms(&cache));
    let mut changes = cache.watch();
    if let Some(region) = region.filter(|region| cache.all().iter().all(|route| route.region_id != *region)) {
        print_stderr(&format!("warning: {}", unknown_region(&cache, region)));
    }
    if matches!(session.format, Format::Table | Format::Wide) {
        let header = format!(
            "{:<10}  {:<8}  {:<10}  {:<8}  {:<6}  {:<12}  {}\n",
            "REVISION", "CHANGE", "REGION", "NODE", "EPOCH", "STATE", "NODE ADDR"
        );
        print_or_closed(&header)?;
    }
    let mut goes_on = print_all(&cache, session.format, region)?;
    while goes_on {
        goes_on = match changes.next().await {
            Some(RouteChange::Changed(route)) if is_wanted(region, route.region_id) => print_or_closed(
                &RouteUpdate::from_route(wall_clock_ms(), "changed", route).line(session.format)?,
            )?,
            Some(RouteChange::Dropped { region_id }) if is_wanted(region, region_id) => {
                print_or_closed(&RouteUpdate::dropped(wall_clock_ms(), region_id).line(session.format)?)?
            }
            Some(RouteChange::Replaced) => {
                print_stderr("note: some changes were missed. These are all current routes:");
                print_all(&cache, session.format, region)?
            }
            Some(_) => true,
            None => false,
        };
    }
    Ok(())
}

fn print_all(cache: &RouteCache, format: Format, region: Option<u64>) -> Result<bool, Failure> {
    let now = wall_clock_ms();
    let mut text = String::new();
    for route in cache.all().into_iter().filter(|route| is_wanted(region, route.region_id)) {
        text.push_str(&RouteUpdate::from_route(now, "known", route).line(format)?);
    }
    print_or_closed(&text)
}

fn unknown_region(cache: &RouteCache, region: u64) -> String {
    unknown_id("region", region, cache.all().iter().map(|route| route.region_id))
}

fn is_wanted(region: Option<u64>, region_id: u64) -> bool {
    region.is_none_or(|region| region == region_id)
}

/// Returns a route cache that has loaded its first snapshot. Fails at once if no replica is reachable.
async fn open_route_cache(session: &Session) -> Result<RouteCache, Failure> {
    // This call only tests reachability: the route cache needs no leader.
    if let Err(error @ ClientError::NobodyReachable { .. }) = session.client.ask_leader().await {
        return Err(error.into());
    }
    let cache = session.client.route_cache(0);
    cache.ready(session.time_left()).await?;
    // The cache switches away from a stale replica automatically, so give it a moment.
    let deadline = tokio::time::Instant::now() + SEARCH_TIMEOUT.min(session.time_left());
    while stale_age_ms(&cache) > 0 && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(SEARCH_INTERVAL).await;
    }
    Ok(cache)
}

/// Returns the age of the cache's routes, or 0 if they are current.
fn stale_age_ms(cache: &RouteCache) -> u64 {
    let age = cache.age().filter(|age| *age >= STALE_AFTER);
    age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}

/// Prints a note on stderr if routes are stale, and returns their age then.
pub fn note_age(age_ms: u64) -> Option<u64> {
    (age_ms > 0).then(|| {
        let age = format_duration(Duration::from_millis(age_ms));
        print_stderr(&format!(
            "note: these are the last known routes, {age} old, because etcd is not responding. Run `metactl status`."
        ));
        age_ms
    })
}

#[cfg(test)]
mod tests {
    use metasrv_client::RouteFollower;
    use metasrv_proto::admin::RegionFollower;

    use super::*;
    use crate::output::render_table;

    fn route() -> Route {
        let mut route = Route::new(7, 2, "n2:1", 3);
        (route.group, route.revision, route.state) = ("t".into(), 90, RouteState::Moving);
        route.followers.push(RouteFollower { node_id: 3, node_addr: "n3:1".into() });
        route
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = render_json(&RouteRow::from(route()), Format::Jsonl);
        let expected = concat!(
            r#"{"region_id":7,"node_id":2,"node_addr":"n2:1","epoch":3,"group":"t","revision":90,"#,
            r#""state":"moving","followers":[{"node_id":3,"node_addr":"n3:1","is_target":true,"state":null,"lag_ms":null}]}"#,
            "\n"
        );
        assert_eq!(json.as_deref(), Ok(expected));
        let told = RouteUpdate::from_route(0, "changed", route()).line(Format::Jsonl);
        let expected = concat!(
            r#"{"at":null,"change":"changed","region_id":7,"#,
            r#""node_id":2,"node_addr":"n2:1","epoch":3,"group":"t","revision":90,"#,
            r#""state":"moving","followers":[{"node_id":3,"node_addr":"n3:1","is_target":true,"state":null,"lag_ms":null}]}"#,
            "\n"
        );
        assert_eq!(told.as_deref(), Ok(expected));
        let dropped = RouteUpdate::dropped(0, 7).line(Format::Json);
        assert_eq!(dropped.as_deref(), Ok("{\"at\":null,\"change\":\"dropped\",\"region_id\":7}\n"));
    }

    #[test]
    fn a_follower_has_a_state_and_the_target_of_a_migration_has_none() {
        assert!(!render_table(&[RouteRow::from(route())], Format::Wide, 0).contains("FOLLOWER STATES"));
        let mut serving = route();
        serving.state = RouteState::Serving;
        let serving = RouteRow::from(serving);
        assert!(!serving.followers[0].is_target);
        let mut followed = route();
        followed.followers.push(RouteFollower { node_id: 4, node_addr: "n4:1".into() });
        let mut row = RouteRow::from(followed);
        assert_eq!(row.describe_states(), "4 (unknown)");
        let warm =
            RegionFollower { node_id: 4, state: "warm".to_owned(), lag_ms: Some(500), error: String::new() };
        row.add_states(&[Region { region_id: 7, followers: vec![warm], ..Region::default() }]);
        let table = render_table(&[row], Format::Table, 0);
        assert!(table.ends_with("moving  4 (warm, lag 0.5s)\n"), "{table}");
    }

    #[test]
    fn lines_for_people_stand_below_their_headings() {
        let line = RouteUpdate::from_route(0, "changed", route()).line(Format::Table);
        assert_eq!(
            line.as_deref(),
            Ok("90          changed   7           2         3       moving        n2:1\n")
        );
        assert_eq!(
            RouteUpdate::dropped(0, 7).line(Format::Table).as_deref(),
            Ok("            dropped   7\n")
        );
    }
}
