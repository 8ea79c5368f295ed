//! Handlers of `/regions`, `/keyspaces`, `/procedures` and `/balance`. The console caches no regions, and
//! fetches them one page at a time.

use std::collections::BTreeSet;

use metasrv_base::format::unknown_name;
use metasrv_core::health_verdict::Writer;
use metasrv_proto::admin::{
    AdviseRequest, ExplainRegionRequest, ExplainRegionResponse, FindRegionsRequest, FollowerView,
    GetBalanceRequest, ListEventsRequest, ListKeyspacesRequest, ListProceduresRequest, ListRegionsRequest,
    Region,
};
use metasrv_report::balance::BalancePlan;
use metasrv_report::keyspace::{AdviceRow, KeyspaceRow, RangeRow};
use metasrv_report::procedure::ProcedureRow;
use metasrv_report::region::{RegionExplanation, RegionRow};
use metasrv_report::text::Timestamp;
use metasrv_report::{cure, tenure, verdict};
use serde_json::{Value, json};

use super::error::Error;
use super::history::EVENT_BATCH_SIZE;
use super::json::merge_json;
use super::nodes;
use super::query::{Query, page};
use super::strip::Bounds;
use super::view::View;
use super::watcher::with_timeout;

/// Maximum number of regions in a response of `FindRegions`.
pub const MAX_FOUND_REGIONS: usize = 2_000;

/// Maximum number of responses of `FindRegions` that are searched for the names of groups.
const MAX_GROUP_PAGES: usize = 5;

/// All states of a writer.
pub const WRITERS: [Writer; 6] =
    [Writer::Confirmed, Writer::Unconfirmed, Writer::InDoubt, Writer::Opening, Writer::Moving, Writer::None];

/// Handles `GET /regions`.
pub async fn list(view: &View, query: &Query) -> Result<Value, Error> {
    let limit = query.limit()?;
    let wanted = FindRegionsRequest {
        after: query.number("after")?.unwrap_or(0),
        node_id: query.node_id("node")?,
        cluster_id: query.number("cluster")?,
        group: query.text("group").map(str::to_owned),
        writers: query.words("writer", &WRITERS.map(Writer::name))?.into_iter().map(str::to_owned).collect(),
        ..FindRegionsRequest::default()
    };
    // Fetch one extra region to detect whether there is a next page.
    let (mut regions, follower) = find(view, wanted.clone(), limit + 1).await?;
    if let Some(node) = wanted.node_id.filter(|_| regions.is_empty()) {
        nodes::find(view, wanted.cluster_id.unwrap_or(0), node)?;
    }
    let notice = match wanted.group.filter(|_| regions.is_empty()) {
        Some(group) => check_group(view, group).await?,
        None => None,
    };
    let has_more = regions.len() > limit;
    regions.truncate(limit);
    let next = regions.last().filter(|_| has_more).map(|last| last.region_id.to_string());
    let rows = regions.into_iter().map(|region| RegionRow::from_region(region, follower));
    Ok(merge_json(page(rows, next), json!({ "notice": notice })))
}

/// Returns a notice with the existing groups if no region is in `group`.
async fn check_group(view: &View, group: String) -> Result<Option<String>, Error> {
    let wanted = FindRegionsRequest { group: Some(group.clone()), ..FindRegionsRequest::default() };
    if !find(view, wanted, 1).await?.0.is_empty() {
        return Ok(None);
    }
    let keyspaces = view.nearest()?.keyspaces().list(ListKeyspacesRequest::default()).await;
    let keyspaces = keyspaces.map(|listed| listed.into_inner().keyspaces).unwrap_or_default();
    let mut groups: BTreeSet<String> = keyspaces.into_iter().map(|keyspace| keyspace.name).collect();
    let mut after = Some(0);
    for _ in 0..MAX_GROUP_PAGES {
        let Some(last) = after else { break };
        let wanted = FindRegionsRequest { after: last, ..FindRegionsRequest::default() };
        let (regions, _) = find(view, wanted, MAX_FOUND_REGIONS).await?;
        after = regions.last().filter(|_| regions.len() >= MAX_FOUND_REGIONS).map(|last| last.region_id);
        groups.extend(regions.into_iter().map(|region| region.group));
    }
    let caveat = if after.is_some() { ". Regions with high ids may be in further groups" } else { "" };
    Ok(Some(unknown_name("group", &group, groups) + caveat))
}

/// Fetches the current state of up to 2,000 regions, sorted by id. Returns nothing if no leader reports it.
pub async fn current(view: &View, region_ids: Vec<u64>) -> Vec<Region> {
    let (Ok(leader), Ok(limit @ 1..)) = (view.leader(), u32::try_from(region_ids.len())) else {
        return Vec::new();
    };
    let wanted = FindRegionsRequest { region_ids, limit, ..FindRegionsRequest::default() };
    let found = with_timeout(leader.overview().find_regions(wanted)).await;
    found.map(|found| found.into_inner().regions).unwrap_or_default()
}

/// Fetches the regions that match a filter. The leader applies the filter. Without a leader, a standby's list is filtered here.
pub async fn find(
    view: &View,
    mut wanted: FindRegionsRequest,
    limit: usize,
) -> Result<(Vec<Region>, Option<FollowerView>), Error> {
    wanted.limit = u32::try_from(limit).unwrap_or(u32::MAX);
    let link = match view.leader() {
        Ok(leader) => return Ok((leader.overview().find_regions(wanted).await?.into_inner().regions, None)),
        Err(_) if wanted.writers.is_empty() => view.freshest_standby()?,
        Err(no_leader) => return Err(no_leader),
    };
    let is_wanted = |region: &Region| {
        region.region_id > wanted.after
            && wanted.cluster_id.is_none_or(|id| id == region.cluster_id)
            && wanted.group.as_ref().is_none_or(|group| *group == region.group)
            && (wanted.region_ids.is_empty() || wanted.region_ids.contains(&region.region_id))
    };
    let request = ListRegionsRequest { node_id: wanted.node_id, allow_follower: true };
    let mut chunks = link.admin().list_regions(request).await?.into_inner();
    let (mut regions, mut follower) = (Vec::new(), None);
    while regions.len() < limit
        && let Some(chunk) = chunks.message().await?
    {
        follower = chunk.follower;
        regions.extend(chunk.regions.into_iter().filter(is_wanted));
        // An in-process stream is always ready, so without a yield this loop would monopolize the thread.
        tokio::task::yield_now().await;
    }
    Ok((regions, follower))
}

/// Fetches the leader's explanation of a region's state.
pub async fn explain(view: &View, region_id: u64) -> Result<ExplainRegionResponse, Error> {
    Ok(view.leader()?.operations().explain_region(ExplainRegionRequest { region_id }).await?.into_inner())
}

/// Handles `GET /regions/ID`, like `metactl why region`. Without a leader, returns the region as a standby
/// has it.
pub async fn show(view: &View, id: u64) -> Result<Value, Error> {
    if view.leader().is_ok() {
        let (explained, mut regions) = tokio::join!(explain(view, id), current(view, vec![id]));
        let (explained, region) = (explained?, regions.pop().unwrap_or_default());
        let more = json!({
            "cure": cure::choose(&verdict::cause_rows(explained.causes.clone())),
            "keyspace": region.range.as_ref().map(|_| &region.group),
            "reads_per_second": region.reads_per_second,
            "writes_per_second": region.writes_per_second,
            "bytes": region.bytes,
        });
        let range = region.range.unwrap_or_default();
        let more = merge_json(Bounds::spanning(&range, &range), more);
        return Ok(merge_json(RegionExplanation::from(explained), more));
    }
    let (mut found, follower) =
        find(view, FindRegionsRequest { region_ids: vec![id], ..Default::default() }, 1).await?;
    let region = found.pop().ok_or_else(|| Error::not_found(format!("there is no region {id}")))?;
    let more = json!({
        "verdict": view.status.summary,
        "causes": view.status.causes,
        "cure": cure::choose(&view.status.causes),
        "placement": [],
        "events": [],
    });
    Ok(merge_json(RegionRow::from_region(region, follower), more))
}

/// Handles `GET /regions/ID/history`, like `metactl history region`.
pub async fn history(view: &View, region_id: u64, query: &Query) -> Result<Value, Error> {
    let at_ms = query.time("at")?;
    if region_id == 0 {
        return Err(Error::invalid_field("region", "region ids start at 1"));
    }
    // Allow one second of slack: the estimate of the leader's clock lags by the transit time of its last
    // report.
    if at_ms.is_some_and(|at_ms| at_ms > view.now_ms().saturating_add(1_000)) {
        let now = Timestamp(view.now_ms()).format_utc();
        return Err(Error::invalid_field(
            "at",
            format!("this time is in the future. The current time is {now}"),
        ));
    }
    let request = ListEventsRequest { region_id, limit: EVENT_BATCH_SIZE, ..ListEventsRequest::default() };
    let events = view.nearest()?.operations().list_events(request).await?.into_inner().events;
    let mut tenures = tenure::tenures(region_id, &events);
    if tenures.is_empty() {
        tenures.push(tenure::current_tenure(&explain(view, region_id).await?));
    }
    if let Some(at_ms) = at_ms {
        let nobody =
            |why| Error::not_found(format!("no datanode held region {region_id} at that time: {why}"));
        tenures = vec![tenure::tenure_at(&tenures, at_ms).map_err(nobody)?];
    }
    query.page(tenures, |tenure| tenure)
}

/// Handles `GET /keyspaces`.
pub async fn keyspaces(view: &View, query: &Query) -> Result<Value, Error> {
    let found = view.nearest()?.keyspaces().list(ListKeyspacesRequest::default()).await?.into_inner();
    query.page(found.keyspaces, KeyspaceRow::from)
}

/// Handles `GET /keyspaces/NAME`. Returns the ranges in key order, with their load if the leader reports it.
pub async fn ranges(view: &View, name: &str, query: &Query) -> Result<Value, Error> {
    let request = ListKeyspacesRequest { name: name.to_owned() };
    let mut found = view.nearest()?.keyspaces().list(request).await?.into_inner();
    let (routes, next) = query.paginate(found.routes)?;
    let regions = current(view, routes.iter().map(|route| route.region_id).collect()).await;
    let rows = routes.into_iter().map(|route| {
        let at = regions.binary_search_by_key(&route.region_id, |region| region.region_id).ok();
        let region = at.and_then(|at| regions.get(at));
        let state =
            json!({ "writer": region.map(|it| &it.writer), "cluster_id": region.map(|it| it.cluster_id) });
        merge_json(RangeRow::with_load(route, &regions), state)
    });
    Ok(merge_json(page(rows, next), json!({ "keyspace": found.keyspaces.pop().map(KeyspaceRow::from) })))
}

/// Handles `GET /keyspaces/NAME/advice`.
pub async fn advice(view: &View, name: &str, query: &Query) -> Result<Value, Error> {
    let found = view.leader()?.keyspaces().advise(AdviseRequest { keyspace: name.to_owned() }).await?;
    query.page(found.into_inner().advice, AdviceRow::from)
}

/// Handles `GET /procedures`.
pub async fn procedures(view: &View, query: &Query) -> Result<Value, Error> {
    let found = view.leader()?.operations().list_procedures(ListProceduresRequest {}).await?;
    query.page(found.into_inner().procedures, ProcedureRow::from)
}

/// Handles `GET /balance`, like `metactl balance show`. Each request makes the leader walk all regions.
pub async fn balance(view: &View, query: &Query) -> Result<Value, Error> {
    let request = GetBalanceRequest { cluster_id: query.number("cluster")?.unwrap_or(0) };
    Ok(json!(BalancePlan::from(view.leader()?.operations().get_balance(request).await?.into_inner())))
}
