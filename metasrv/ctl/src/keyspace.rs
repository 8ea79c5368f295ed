//! `metactl keyspace`: inspects and changes keyspaces, which map keys to regions.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_base::format::unknown_zones_warning;
use metasrv_client::ClientError;
use metasrv_proto::admin::{
    AutoSharding, ConfigureKeyspaceRequest, CreateKeyspaceRequest, Keyspace, KeyspaceSettings, MergeRequest,
    Region, Route, SplitRequest, Zones,
};
use metasrv_proto::key_text::format_key;
use metasrv_report::keyspace::{AdviceRow, KeyspaceRow, RangeRow};
use metasrv_report::text::{cell, yes_or_no};
use serde::Serialize;

use crate::cli::{
    AutoMode, CreateKeyspace, DropKeyspace, Key, KeyspaceCommand, KeyspaceSettingsArgs, MergeRegions,
    SetKeyspace, SplitRegion,
};
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_list, print_one, print_warnings, render_list};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::{confirm, followers, watch};

/// Time limit for fetching region loads from the leader.
const LOAD_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The region and datanode that hold a key.
#[derive(Serialize)]
struct LocatedRow {
    key: String,
    region_id: u64,
    node_id: u64,
    node_addr: String,
    epoch: u64,
    /// The age of the route. Present only if no replica reaches etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
}

impl Row for LocatedRow {
    const COLUMNS: &'static [Column<LocatedRow>] = &[
        Column { title: "KEY", visibility: Visibility::Always, cell: |row, _| cell(&row.key) },
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "NODE ADDR", visibility: Visibility::Always, cell: |row, _| cell(&row.node_addr) },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |row, _| row.epoch.to_string() },
    ];
}

/// The result of a split or merge.
#[derive(Serialize)]
struct ChangedRow {
    /// The first key of the region that was created by the split, or removed by the merge.
    at: String,
    region_id: u64,
    /// The region created by a split, which holds the keys from `at` on. Null after a merge.
    new_region_id: Option<u64>,
    /// The region removed by a merge. Null after a split.
    merged_region_id: Option<u64>,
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
    name: String,
    regions: u64,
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
        KeyspaceCommand::Locate { name, keys } => locate(session, &name, keys).await,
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
    let found = response.routes;
    // Loads are optional: ranges are also shown without a leader, or without permission to list regions.
    let regions = tokio::time::timeout(LOAD_QUERY_TIMEOUT, session.admin().list_regions(None))
        .await
        .ok()
        .and_then(Result::ok);
    let regions = regions.map(|list| list.regions).unwrap_or_default();
    let row = |route| RangeRow::with_load(route, &regions);
    render_list(&found.into_iter().map(row).collect::<Vec<_>>(), session.format)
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
    if let Some(followers) = followers {
        followers::check_replicas(session, followers).await?;
    }
    let auto = auto.map(|auto| auto_to_proto(auto).into());
    let request =
        ConfigureKeyspaceRequest { name, auto, weight, max_bytes, zones, reason: why.reason, followers };
    let advice = "`metactl keyspace list -o wide` shows its settings; it does no harm to repeat it.";
    let changed = session.run_change(session.keyspaces().configure_with_warnings(request), advice).await?;
    print_warnings(&changed.warnings);
    print_changed(session, changed.keyspace.unwrap_or_default(), followers)
}

/// Prints a created or changed keyspace. Then fails if it lacks the `requested` number of followers.
fn print_changed(session: &Session, keyspace: Keyspace, requested: Option<u32>) -> Result<(), Failure> {
    let applied = keyspace.settings.as_ref().map_or(0, |settings| settings.followers);
    let repair = format!("metactl keyspace set {}", cell(&keyspace.name));
    print_one(&KeyspaceRow::from(keyspace), session.format)?;
    requested.map_or(Ok(()), |requested| followers::check_applied(requested, applied, &repair))
}

/// At a terminal, prompts before using a zone that has no datanode. Scripts get no prompt, because the zone
/// may be added later. After a prompt, returns a session with a new deadline.
async fn confirm_zones(session: &Session, zones: &[String], yes: bool) -> Result<Option<Session>, Failure> {
    if yes || zones.is_empty() || !confirm::can_prompt() {
        return Ok(None);
    }
    let nodes = session.admin().list_live_nodes().await?.nodes;
    let existing = nodes.into_iter().filter(|node| node.role == "datanode").map(|node| node.zone);
    let Some(warning) = unknown_zones_warning(zones, existing) else { return Ok(None) };
    confirm::prompt(&format!("warning: {}. Continue?", cell(&warning)))?;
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

async fn locate(session: &Session, name: &str, keys: Vec<Key>) -> Result<(), Failure> {
    let keys: Vec<Vec<u8>> = keys.into_iter().map(|key| key.0).collect();
    let found = session.keyspaces().locate(name, keys.clone()).await?;
    let age_ms = crate::route::note_age(found.age_ms);
    let missing = found.routes.iter().any(|route| route.region_id == 0);
    let row = |(key, route): (&Vec<u8>, Route)| LocatedRow {
        key: format_key(key),
        region_id: route.region_id,
        node_id: route.node_id,
        node_addr: route.node_addr,
        epoch: route.epoch,
        age_ms,
    };
    print_list(&keys.iter().zip(found.routes).map(row).collect::<Vec<_>>(), session.format)?;
    if missing {
        let why = format!("keyspace {name} is being created or dropped: not every key has a region");
        return Err(Failure::new(Exit::NotFound, why));
    }
    Ok(())
}

async fn create(session: &Session, args: CreateKeyspace) -> Result<(), Failure> {
    let CreateKeyspace { name, hash, regions, at, settings, why, wait, yes, .. } = args;
    let zones = settings.zones.map(parse_zones).unwrap_or_default().names;
    let confirmed = confirm_zones(session, &zones, yes).await?;
    let session = confirmed.as_ref().unwrap_or(session);
    if let Some(followers @ 1..) = settings.followers {
        followers::check_replicas(session, followers).await?;
    }
    let request = CreateKeyspaceRequest {
        name: name.clone(),
        hashed: hash,
        regions: regions.unwrap_or_default(),
        bounds: at.into_iter().map(|key| key.0).collect(),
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
    let advice = "`metactl keyspace list` shows whether it is there; look before you repeat it.";
    let created = session.run_change(session.keyspaces().create_with_warnings(request), advice).await?;
    print_warnings(&created.warnings);
    let created = created.keyspace.unwrap_or_default();
    let regions = created.regions;
    // Print before waiting: the keyspace exists even if the wait fails.
    print_changed(session, created, settings.followers)?;
    if wait { wait_for(session, &name, AwaitedChange::Regions(regions)).await } else { Ok(()) }
}

async fn split(session: &Session, args: SplitRegion) -> Result<(), Failure> {
    let SplitRegion { name, at, region, why, wait } = args;
    let request = SplitRequest {
        keyspace: name.clone(),
        at: at.map(|key| key.0).unwrap_or_default(),
        region_id: region.unwrap_or_default(),
        reason: why.reason,
    };
    let advice =
        format!("`metactl keyspace show {name}` shows whether it was split; look before you repeat it.");
    let done = session.run_change(session.keyspaces().split(request), &advice).await?;
    let row = ChangedRow {
        at: format_key(&done.at),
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
    let MergeRegions { name, at, why, wait } = args;
    let request = MergeRequest { keyspace: name.clone(), at: at.0.clone(), reason: why.reason };
    let advice =
        format!("`metactl keyspace show {name}` shows whether they were merged; look before you repeat it.");
    let done = session.run_change(session.keyspaces().merge(request), &advice).await?;
    let row = ChangedRow {
        at: format_key(&at.0),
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
        let follow = format!("It is there, and its regions go on opening: `metactl keyspace show {name}`.");
        Err(Failure::new(exit, what).with_advice(follow))
    };
    match session.wait(async || poll_writable(session, name, awaited).await).await? {
        WaitOutcome::Done(()) => Ok(()),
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
        writable => PollResult::Pending(format!("{writable} of {regions} are writable")),
    }
}

async fn drop_keyspace(session: &Session, args: DropKeyspace) -> Result<(), Failure> {
    let DropKeyspace { name, why, .. } = args;
    let advice = format!("`metactl keyspace drop {name}` goes on with what is left of it.");
    let keyspaces = session.keyspaces();
    let regions = session.run_change(keyspaces.drop(&name, &why.reason), &advice).await?;
    print_one(&DroppedRow { name, regions, dropped: true }, session.format)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{KeyRange, RegionFollower};

    use super::*;
    use crate::cli::Format;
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
            "{\"start\":null,\"end\":\"0x00ff\",\"region_id\":7,\"node_id\":2,\"node_addr\":\"\",\"epoch\":3,\"load\":null,\"bytes\":null,\"wanted_followers\":null,\"followers\":[]}\n"
        );
        let row = LocatedRow {
            key: format_key(b"user-17"),
            age_ms: None,
            region_id: 7,
            node_id: 2,
            node_addr: String::new(),
            epoch: 3,
        };
        assert_eq!(
            of(render_json(&row, Format::Jsonl)),
            "{\"key\":\"user-17\",\"region_id\":7,\"node_id\":2,\"node_addr\":\"\",\"epoch\":3}\n"
        );
        let row = ChangedRow {
            at: format_key(b"g"),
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
    fn a_key_is_shown_as_it_may_be_typed() {
        for key in [&b"user-17"[..], b"0x1", b"a b", &[0, 9, 255], "ü".as_bytes()] {
            assert_eq!(format_key(key).parse::<Key>().unwrap().0, key);
        }
    }
}
