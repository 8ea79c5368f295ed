//! `metactl keyspace`: inspects and changes keyspaces, which map keys to regions.

mod key_list;
pub mod keys;
mod locate;

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_base::format::{format_count, unknown_zones_warning};
use metasrv_client::ClientError;
use metasrv_proto::admin::{
    AutoSharding, ConfigureKeyspaceRequest, CreateKeyspaceRequest, HotRegion, KeyspaceSettings,
    ListHotRegionsRequest, MergeRequest, Region, Route, SplitRequest, Zones,
};
use metasrv_proto::key_text::{format_bound, format_key};
use metasrv_report::hot_keys::hottest_key;
use metasrv_report::keyspace::{AdviceRow, KeyspaceRow, RangeRow};
use metasrv_report::text::{cell, yes_or_no};
use serde::Serialize;
use tokio::time::timeout;

use crate::cli::{
    AutoMode, CreateKeyspace, DropKeyspace, Format, KeyspaceCommand, KeyspaceSettingsArgs, MergeRegions,
    SetKeyspace, SplitRegion,
};
use crate::exit::{Exit, Failure};
use crate::output::{
    Column, Row, Visibility, print, print_one, print_stderr, print_warnings, render_aligned, render_list,
    render_value,
};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::{confirm, watch};
use keys::BoundArg;

/// Time limit for a query whose result is optional: loads, writers and the replicas' versions.
const OPTIONAL_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit for the query of hot keys. The leader itself waits up to a second for the datanodes.
const HOT_KEY_QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The result of a split or merge.
#[derive(Serialize)]
struct ChangedRow {
    /// The first key of the region that was created by the split, or removed by the merge.
    at: String,
    /// After a split, the id of the region with the keys below `at`. After a merge, the id of the region that
    /// has all keys.
    region_id: u64,
    /// Id of the region that the split created, with the keys from `at` on. Null after a merge.
    new_region_id: Option<u64>,
    /// Id of the region that the merge removed. Null after a split.
    merged_region_id: Option<u64>,
    /// The epoch of the resulting regions.
    epoch: u64,
}

impl Row for ChangedRow {
    const COLUMNS: &'static [Column<ChangedRow>] = &[
        Column { title: "AT", visibility: Visibility::Always, cell: |row, _| cell(&row.at) },
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "NEW", visibility: Visibility::Always, cell: |row, _| format_id(row.new_region_id) },
        Column {
            title: "MERGED",
            visibility: Visibility::Always,
            cell: |row, _| format_id(row.merged_region_id),
        },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |row, _| row.epoch.to_string() },
    ];
}

fn format_id(id: Option<u64>) -> String {
    id.map_or_else(|| "-".to_owned(), |id| id.to_string())
}

/// The result of dropping a keyspace.
#[derive(Serialize)]
struct DroppedRow {
    /// Name of the keyspace.
    name: String,
    /// Number of regions that were dropped.
    regions: u64,
    /// Always true.
    dropped: bool,
}

impl Row for DroppedRow {
    const COLUMNS: &'static [Column<DroppedRow>] = &[
        Column { title: "NAME", visibility: Visibility::Always, cell: |row, _| cell(&row.name) },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column {
            title: "DROPPED",
            visibility: Visibility::Always,
            cell: |row, _| yes_or_no(Some(row.dropped)),
        },
    ];
}

/// Runs a `keyspace` subcommand.
pub async fn run(session: &Session, command: KeyspaceCommand) -> Result<(), Failure> {
    match command {
        KeyspaceCommand::Create(args) => create(session, args).await,
        KeyspaceCommand::List(watch_flag) => watch::show(session, watch_flag, list).await,
        KeyspaceCommand::Show { name, watch: watch_flag } => {
            watch::show(session, watch_flag, async |session| show(session, &name).await).await
        }
        KeyspaceCommand::Locate(args) => locate::run(session, args).await,
        KeyspaceCommand::Split(args) => split(session, args).await,
        KeyspaceCommand::Merge(args) => merge(session, args).await,
        KeyspaceCommand::Set(args) => set(session, args).await,
        KeyspaceCommand::Advise { name, watch: watch_flag } => {
            watch::show(session, watch_flag, async |session| advise(session, &name).await).await
        }
        KeyspaceCommand::Drop(args) => drop_keyspace(session, args).await,
    }
}

async fn list(session: &Session) -> Result<String, Failure> {
    let response = session.keyspaces().list().await?;
    crate::route::note_age(response.age_ms);
    let found = response.keyspaces;
    render_list(&found.into_iter().map(KeyspaceRow::from).collect::<Vec<_>>(), session.format)
}

async fn show(session: &Session, name: &str) -> Result<String, Failure> {
    let response = session.keyspaces().show(name).await?;
    crate::route::note_age(response.age_ms);
    let (regions, hot) = tokio::join!(optional_regions(session, None), optional_hot_regions(session, name));
    let row = |route: Route| {
        let hot =
            hot.iter().find(|hot| hot.region.as_ref().is_some_and(|it| it.region_id == route.region_id));
        let key = hot.and_then(|hot| hot.hot_key.as_ref()).filter(|sampled| !sampled.truncated);
        let mut row = RangeRow::with_load(route, &regions);
        row.hot_key = key.map(|sampled| format_key(&sampled.key));
        row
    };
    let rows: Vec<RangeRow> = response.routes.into_iter().map(row).collect();
    let page = render_list(&rows, session.format)?;
    let down = rows.iter().filter(|row| row.writer.is_down()).count();
    let hottest = hottest_key(&hot).map(|key| key.describe());
    let notes: Vec<String> = hottest.into_iter().chain(describe_down(down, rows.len(), "region")).collect();
    if notes.is_empty() || matches!(session.format, Format::Json | Format::Jsonl) {
        return Ok(page);
    }
    Ok(format!("{page}\n{}", render_aligned(notes.into_iter().map(|note| vec![note]))))
}

/// Returns the leader's list of regions. The list is empty without a leader, or without the permission to list
/// regions: ranges and routes are shown even then.
async fn optional_regions(session: &Session, node: Option<u64>) -> Vec<Region> {
    let listed = timeout(OPTIONAL_QUERY_TIMEOUT, session.admin().list_regions(node)).await;
    listed.ok().and_then(Result::ok).map(|list| list.regions).unwrap_or_default()
}

/// Returns the busiest regions of a keyspace with their hottest keys, or nothing if the leader does not list them.
async fn optional_hot_regions(session: &Session, name: &str) -> Vec<HotRegion> {
    let overview = session.client.overview().with_deadline(HOT_KEY_QUERY_TIMEOUT.min(session.time_left()));
    let request = ListHotRegionsRequest { keyspace: name.to_owned(), ..ListHotRegionsRequest::default() };
    overview.hot_regions(request).await.unwrap_or_default()
}

/// Describes how many of `all` regions or keys have no writer. Returns `None` if `down` is 0.
fn describe_down(down: usize, all: usize, noun: &str) -> Option<String> {
    let verb = if down == 1 { "has" } else { "have" };
    (down > 0).then(|| {
        format!(
            "{down} of {} {verb} no healthy writer. For the cause, run `metactl status`.",
            format_count(all, noun)
        )
    })
}

async fn advise(session: &Session, name: &str) -> Result<String, Failure> {
    let found = session.keyspaces().advise(name).await?.advice;
    render_list(&found.into_iter().map(AdviceRow::from).collect::<Vec<_>>(), session.format)
}

async fn set(session: &Session, args: SetKeyspace) -> Result<(), Failure> {
    let SetKeyspace { name, settings, why, yes } = args;
    let KeyspaceSettingsArgs { auto, weight, max_bytes, zones, followers } = settings;
    let zones = zones.map(parse_zones);
    let confirmed = confirm_zones(session, zones.as_ref().map_or(&[], |zones| &zones.names), yes).await?;
    let session = confirmed.as_ref().unwrap_or(session);
    let auto = auto.map(|auto| auto_to_proto(auto).into());
    let request =
        ConfigureKeyspaceRequest { name, auto, weight, max_bytes, zones, reason: why.reason, followers };
    let advice = "Repeat the command: applying the same settings twice is harmless.";
    let changed = session.run_change(session.keyspaces().configure(request), advice).await?;
    print_warnings(&changed.warnings);
    let keyspace = changed.keyspace.unwrap_or_default();
    print(&render_value(&KeyspaceRow::from(keyspace), KeyspaceRow::render_settings, session.format)?)
}

/// At a terminal, prompts before using a zone that has no datanode. Scripts get no prompt, because the zone
/// may be added later. After a prompt, returns a session with a new deadline.
async fn confirm_zones(session: &Session, zones: &[String], yes: bool) -> Result<Option<Session>, Failure> {
    if yes || zones.is_empty() || !confirm::can_prompt() {
        return Ok(None);
    }
    let nodes = session.admin().list_nodes_briefly().await?.nodes;
    let existing = nodes.into_iter().filter(|node| node.role == "datanode").map(|node| node.zone);
    let Some(warning) = unknown_zones_warning(zones, existing) else { return Ok(None) };
    confirm::prompt(&format!("warning: {warning}. Continue?"))?;
    Ok(Some(session.with_new_deadline()))
}

fn parse_zones(zones: Vec<String>) -> Zones {
    let names: Vec<String> = zones.iter().map(|zone| zone.trim().to_owned()).collect();
    if names == ["any"] { Zones::default() } else { Zones { names } }
}

fn auto_to_proto(auto: AutoMode) -> AutoSharding {
    match auto {
        AutoMode::On => AutoSharding::On,
        AutoMode::Advise => AutoSharding::Advise,
        AutoMode::Off => AutoSharding::Off,
    }
}

async fn create(session: &Session, args: CreateKeyspace) -> Result<(), Failure> {
    let CreateKeyspace { name, hash, regions, at, literal, settings, why, wait, yes, .. } = args;
    let command_line: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let (bounds, commas) = keys::parse_split_points(&at, literal, &command_line)?;
    let prompted = commas.map_or(Ok(false), |warning| confirm::warn_or_prompt(&warning, yes))?;
    let renewed = prompted.then(|| session.with_new_deadline());
    let session = renewed.as_ref().unwrap_or(session);
    let zones = settings.zones.map(parse_zones).unwrap_or_default().names;
    let confirmed = confirm_zones(session, &zones, yes).await?;
    let session = confirmed.as_ref().unwrap_or(session);
    let request = CreateKeyspaceRequest {
        by_sidecar: false,
        name: name.clone(),
        hashed: hash,
        regions: regions.unwrap_or_default(),
        bounds,
        cluster_id: 0,
        reason: why.reason,
        settings: Some(KeyspaceSettings {
            auto: settings.auto.map_or(AutoSharding::Unspecified, auto_to_proto).into(),
            weight: settings.weight.unwrap_or_default(),
            max_bytes: settings.max_bytes.unwrap_or_default(),
            zones,
            followers: settings.followers.unwrap_or_default(),
        }),
    };
    let advice = "Before you retry, run `metactl keyspace list` to check whether the keyspace was created.";
    let created = session.run_change(session.keyspaces().create(request), advice).await?;
    print_warnings(&created.warnings);
    let created = created.keyspace.unwrap_or_default();
    let regions = created.regions;
    // Print before waiting: the keyspace exists even if the wait fails.
    print_one(&KeyspaceRow::from(created), session.format)?;
    if wait { wait_for(session, &name, AwaitedChange::Regions(regions)).await } else { Ok(()) }
}

/// Returns the bound that `--at` means in keyspace `name`, and whether that is a hash keyspace.
async fn resolve_bound(session: &Session, name: &str, at: BoundArg) -> Result<(Vec<u8>, bool), Failure> {
    let hashed = keys::is_hashed(&session.keyspaces().locate(name, vec![vec![0]]).await?.routes);
    Ok((at.resolve(name, hashed)?, hashed))
}

async fn split(session: &Session, args: SplitRegion) -> Result<(), Failure> {
    let SplitRegion { name, at, literal, region, why, wait } = args;
    let (at, hashed) =
        resolve_bound(session, &name, BoundArg::parse(at.unwrap_or_default(), literal)?).await?;
    let request = SplitRequest {
        keyspace: name.clone(),
        at,
        region_id: region.unwrap_or_default(),
        reason: why.reason,
    };
    let advice = format!(
        "Before you retry, run `metactl keyspace show {name}` to check whether the region was split."
    );
    let done = session.run_change(session.keyspaces().split(request), &advice).await?;
    let row = ChangedRow {
        at: format_bound(&done.at, hashed),
        region_id: done.left_region_id,
        new_region_id: Some(done.right_region_id),
        merged_region_id: None,
        epoch: done.epoch,
    };
    print_one(&row, session.format)?;
    let changed = AwaitedChange::Changed(&[done.left_region_id, done.right_region_id], done.epoch);
    if wait { wait_for(session, &name, changed).await } else { Ok(()) }
}

async fn merge(session: &Session, args: MergeRegions) -> Result<(), Failure> {
    let MergeRegions { name, at, literal, why, wait } = args;
    let (at, hashed) = resolve_bound(session, &name, BoundArg::parse(at, literal)?).await?;
    let request = MergeRequest { keyspace: name.clone(), at: at.clone(), reason: why.reason };
    let advice = format!(
        "Before you retry, run `metactl keyspace show {name}` to check whether the regions were merged."
    );
    let done = session.run_change(session.keyspaces().merge(request), &advice).await?;
    let row = ChangedRow {
        at: format_bound(&at, hashed),
        region_id: done.region_id,
        new_region_id: None,
        merged_region_id: Some(done.merged_region_id),
        epoch: done.epoch,
    };
    print_one(&row, session.format)?;
    let changed = AwaitedChange::Changed(&[done.region_id], done.epoch);
    if wait { wait_for(session, &name, changed).await } else { Ok(()) }
}

/// The change that `--wait` waits for. A replica's list of a keyspace's regions may be older than the change.
#[derive(Clone, Copy)]
enum AwaitedChange<'a> {
    /// A new keyspace with this number of regions.
    Regions(u64),
    /// A split or merge that gave these regions this epoch.
    Changed(&'a [u64], u64),
}

/// Waits until each region of a keyspace is writable.
async fn wait_for(session: &Session, name: &str, awaited: AwaitedChange<'_>) -> Result<(), Failure> {
    let unfinished = |exit: Exit, what: String| {
        let follow = format!(
            "The change is stored, and the regions are still opening. Run `metactl keyspace show {name}`."
        );
        Err(Failure::new(exit, what).with_advice(follow))
    };
    match session.wait(async || poll_writable(session, name, awaited).await).await? {
        WaitOutcome::Done(()) => {
            print_stderr(&format!("all regions of keyspace {name} are writable"));
            Ok(())
        }
        WaitOutcome::TimedOut(so_far) => unfinished(
            Exit::TimedOut,
            format!("not all regions are writable within {}: {so_far}", session.limit()),
        ),
        WaitOutcome::Interrupted(so_far) => unfinished(Exit::Failed, format!("interrupted: {so_far}")),
    }
}

async fn poll_writable(
    session: &Session,
    name: &str,
    awaited: AwaitedChange<'_>,
) -> Result<PollResult<()>, ClientError> {
    let routes = session.keyspaces().show(name).await?.routes;
    let all = session.admin().list_regions(None).await?.regions;
    Ok(check_progress(&routes, &all, awaited))
}

/// Compares a replica's routes of the keyspace with the leader's list of all regions.
fn check_progress(routes: &[Route], all: &[Region], awaited: AwaitedChange<'_>) -> PollResult<()> {
    let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
    let mut ids: BTreeSet<u64> = routes.iter().map(|route| route.region_id).collect();
    let (regions, changed, epoch) = match awaited {
        AwaitedChange::Regions(regions) => (regions, &[][..], 0),
        AwaitedChange::Changed(changed, epoch) => {
            // Wait only for changed regions that the leader still lists. The others were merged away in the
            // meantime.
            ids.extend(all.iter().map(|region| region.region_id).filter(|id| changed.contains(id)));
            (count(ids.len()), changed, epoch)
        }
    };
    let is_ready = |region: &&Region| {
        region.writable
            && ids.contains(&region.region_id)
            && (region.epoch >= epoch || !changed.contains(&region.region_id))
    };
    match count(all.iter().filter(is_ready).count()) {
        writable if writable == regions => PollResult::Ready(()),
        writable => {
            PollResult::Pending(format!("{writable} of {} writable", format_count(regions, "region")))
        }
    }
}

async fn drop_keyspace(session: &Session, args: DropKeyspace) -> Result<(), Failure> {
    let DropKeyspace { name, why, .. } = args;
    let advice = format!("Run `metactl keyspace drop {name}` again to drop the remaining regions.");
    let keyspaces = session.keyspaces();
    let regions = session.run_change(keyspaces.drop(&name, &why.reason), &advice).await?;
    print_one(&DroppedRow { name, regions, dropped: true }, session.format)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{KeyRange, Keyspace, RegionFollower};

    use super::*;
    use crate::output::{render_json, render_table};

    #[test]
    fn followers_have_a_column_only_in_a_keyspace_that_has_some() {
        let list = |followers| {
            let settings = Some(KeyspaceSettings { followers, ..KeyspaceSettings::default() });
            render_table(&[KeyspaceRow::from(Keyspace { settings, ..Keyspace::default() })], Format::Wide, 0)
        };
        assert!(list(2).contains("FOLLOWERS") && !list(0).contains("FOLLOWERS"), "{}", list(0));
        let warm =
            RegionFollower { node_id: 3, state: "warm".to_owned(), lag_ms: Some(900), error: String::new() };
        let regions =
            [Region { region_id: 7, wanted_followers: 1, followers: vec![warm], ..Region::default() }];
        let show = |region_id| {
            let row = RangeRow::with_load(Route { region_id, ..Route::default() }, &regions);
            render_table(&[row], Format::Wide, 0)
        };
        assert!(show(7).ends_with("3 (warm, lag 0.9s)\n") && !show(8).contains("FOLLOWERS"), "{}", show(7));
    }

    #[test]
    fn the_names_of_their_fields_stay() {
        let of = |json: Result<String, Failure>| json.unwrap();
        let keyspace =
            Keyspace { name: "orders".to_owned(), hashed: true, regions: 48, ..Keyspace::default() };
        assert_eq!(
            of(render_json(&KeyspaceRow::from(keyspace), Format::Jsonl)),
            "{\"name\":\"orders\",\"kind\":\"hash\",\"regions\":48,\"complete\":true,\"created_at\":null,\"reason\":\"\",\"auto\":null,\"weight\":null,\"max_bytes\":null,\"zones\":[],\"wanted_followers\":null}\n"
        );
        let range = KeyRange { keyspace_id: 1, start: Vec::new(), end: vec![0, 255], hashed: true };
        let route = Route { region_id: 7, node_id: 2, epoch: 3, range: Some(range), ..Route::default() };
        assert_eq!(
            of(render_json(&RangeRow::from(route), Format::Jsonl)),
            "{\"start\":null,\"end\":\"0x00ff\",\"region_id\":7,\"node_id\":2,\"node_addr\":\"\",\"epoch\":3,\"load\":null,\"bytes\":null,\"wanted_followers\":null,\"followers\":[],\"writer\":null,\"writable\":null,\"hot_key\":null}\n"
        );
        let row = ChangedRow {
            at: "g".to_owned(),
            region_id: 7,
            new_region_id: Some(9),
            merged_region_id: None,
            epoch: 4,
        };
        assert_eq!(
            of(render_json(&row, Format::Jsonl)),
            "{\"at\":\"g\",\"region_id\":7,\"new_region_id\":9,\"merged_region_id\":null,\"epoch\":4}\n"
        );
        let row = DroppedRow { name: "orders".to_owned(), regions: 48, dropped: true };
        assert_eq!(
            of(render_json(&row, Format::Jsonl)),
            "{\"name\":\"orders\",\"regions\":48,\"dropped\":true}\n"
        );
    }

    #[test]
    fn a_split_is_awaited_also_if_a_replica_lists_the_old_regions() {
        let stale = [Route { region_id: 1, ..Route::default() }];
        let is_done = |regions: [(u64, bool); 2]| {
            let region =
                |(region_id, (epoch, writable))| Region { region_id, epoch, writable, ..Region::default() };
            let all: Vec<Region> = (1..).zip(regions).map(region).collect();
            matches!(check_progress(&stale, &all, AwaitedChange::Changed(&[1, 2], 5)), PollResult::Ready(()))
        };
        assert!(is_done([(5, true), (6, true)]));
        assert!(!is_done([(5, true), (5, false)]) && !is_done([(4, true), (5, true)]));
    }

    #[test]
    fn a_bound_among_hashes_is_never_shown_as_text() {
        for (hashed, shown) in [(true, "0x5555555555555555"), (false, "UUUUUUUU")] {
            let range = KeyRange { keyspace_id: 1, start: vec![0x55; 8], end: Vec::new(), hashed };
            let row = RangeRow::from(Route { range: Some(range), ..Route::default() });
            assert_eq!(serde_json::to_value(row).unwrap()["start"], shown);
        }
    }

    #[test]
    fn a_range_shows_the_state_of_its_writer() {
        let row = |writer: &str, writable| {
            let region = Region { region_id: 7, writer: writer.to_owned(), writable, ..Region::default() };
            let writer = RangeRow::with_load(Route { region_id: 7, ..Route::default() }, &[region]).writer;
            (writer.describe(), writer.is_down())
        };
        assert_eq!(row("in_doubt", true), ("in_doubt".to_owned(), true));
        assert_eq!(row("moving", false), ("moving".to_owned(), false));
        assert_eq!(row("", false), ("none".to_owned(), true));
        assert_eq!(RangeRow::from(Route::default()).writer.describe(), "unknown");
    }
}
