//! `/regions`, `/keyspaces` and `/procedures`: where regions are, and what moves them. The console holds no regions, and asks for a page at a time.

use metasrv_core::verdict::Writer;
use metasrv_proto::admin::{
    AdviseRequest, ExplainRegionRequest, ExplainRegionResponse, FindRegionsRequest, FollowerView,
    ListEventsRequest, ListKeyspacesRequest, ListProceduresRequest, ListRegionsRequest, Region,
};
use serde_json::{Value, json};
use tonic::Code;

use super::error::Error;
use super::history::PART;
use super::query::{Query, page};
use super::view::View;
use super::watcher::in_time;
use super::{merged, nodes};
use crate::report::keyspace::{AdviceRow, KeyspaceRow, RangeRow};
use crate::report::procedure::ProcedureRow;
use crate::report::region::{Explanation, RegionRow};
use crate::report::tenure;
use crate::report::text::Moment;

const WRITERS: [Writer; 6] =
    [Writer::Confirmed, Writer::Unconfirmed, Writer::InDoubt, Writer::Opening, Writer::Moving, Writer::None];

/// `/regions`.
pub async fn list(view: &View, query: &Query) -> Result<Value, Error> {
    let limit = query.limit()?;
    let wanted = FindRegionsRequest {
        after: query.number("after")?.unwrap_or(0),
        node_id: query.number("node")?,
        cluster_id: query.number("cluster")?,
        group: query.text("group").map(str::to_owned),
        writers: query.words("writer", &WRITERS.map(Writer::name))?.into_iter().map(str::to_owned).collect(),
        ..FindRegionsRequest::default()
    };
    // One more tells whether there is a next page.
    let (mut regions, follower) = find(view, wanted.clone(), limit + 1).await?;
    if let Some(node) = wanted.node_id.filter(|_| regions.is_empty()) {
        nodes::find(view, wanted.cluster_id.unwrap_or(0), node)?;
    }
    let has_more = regions.len() > limit;
    regions.truncate(limit);
    let next = regions.last().filter(|_| has_more).map(|last| last.region_id.to_string());
    Ok(page(regions.into_iter().map(|region| RegionRow::of(region, follower)), next))
}

/// The leader filters. The list of an older leader, or of a follower where nobody leads, is filtered here.
async fn find(
    view: &View,
    mut wanted: FindRegionsRequest,
    limit: usize,
) -> Result<(Vec<Region>, Option<FollowerView>), Error> {
    wanted.limit = u32::try_from(limit).unwrap_or(u32::MAX);
    let link = match view.leader() {
        Ok(leader) => match leader.overview().find_regions(wanted.clone()).await {
            Err(status) if status.code() == Code::Unimplemented && wanted.writers.is_empty() => leader,
            found => return Ok((found?.into_inner().regions, None)),
        },
        Err(_) if wanted.writers.is_empty() => view.furthest_follower()?,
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
        // The list of this process's own replica is always ready, and would keep the thread.
        tokio::task::yield_now().await;
    }
    Ok((regions, follower))
}

/// What the leader says of a region.
pub async fn explain(view: &View, region_id: u64) -> Result<ExplainRegionResponse, Error> {
    Ok(view.leader()?.operations().explain_region(ExplainRegionRequest { region_id }).await?.into_inner())
}

/// `/regions/ID`: as `metactl why region`. Without a leader, the row that a follower has.
pub async fn show(view: &View, id: u64) -> Result<Value, Error> {
    if view.leader().is_ok() {
        return Ok(json!(Explanation::from(explain(view, id).await?)));
    }
    let (mut found, follower) =
        find(view, FindRegionsRequest { region_ids: vec![id], ..Default::default() }, 1).await?;
    let region = found.pop().ok_or_else(|| Error::not_found(format!("metasrv knows no region {id}")))?;
    let more = json!({ "verdict": view.status.summary, "causes": view.status.causes, "placement": [], "events": [] });
    Ok(merged(RegionRow::of(region, follower), more))
}

/// `/regions/ID/history`: as `metactl history region`.
pub async fn history(view: &View, region_id: u64, query: &Query) -> Result<Value, Error> {
    let at_ms = query.time("at")?;
    if region_id == 0 {
        return Err(Error::wrong("region: 0 is no region"));
    }
    // The leader's clock is known here only up to the time that its state was under way.
    if at_ms.is_some_and(|at_ms| at_ms > view.now_ms().saturating_add(1_000)) {
        return Err(Error::wrong(format!(
            "at: that is in the future; it is {}",
            Moment(view.now_ms()).clock()
        )));
    }
    let request = ListEventsRequest { region_id, limit: PART, ..ListEventsRequest::default() };
    let events = view.nearest()?.operations().list_events(request).await?.into_inner().events;
    let mut tenures = tenure::tenures(region_id, &events);
    if tenures.is_empty() {
        tenures.push(tenure::unchanged(&explain(view, region_id).await?));
    }
    if let Some(at_ms) = at_ms {
        let nobody = |why| Error::not_found(format!("nobody held region {region_id} then: {why}"));
        tenures = vec![tenure::at(&tenures, at_ms).map_err(nobody)?];
    }
    query.page(tenures, |tenure| tenure)
}

/// `/keyspaces`.
pub async fn keyspaces(view: &View, query: &Query) -> Result<Value, Error> {
    let found = view.nearest()?.keyspaces().list(ListKeyspacesRequest::default()).await?.into_inner();
    query.page(found.keyspaces, KeyspaceRow::from)
}

/// `/keyspaces/NAME`: its ranges in the order of their keys, with their load where a leader says it.
pub async fn ranges(view: &View, name: &str, query: &Query) -> Result<Value, Error> {
    let request = ListKeyspacesRequest { name: name.to_owned() };
    let mut found = view.nearest()?.keyspaces().list(request).await?.into_inner();
    let (routes, next) = query.part(found.routes)?;
    let mut regions = Vec::new();
    if let (Ok(leader), Ok(limit @ 1..)) = (view.leader(), u32::try_from(routes.len())) {
        let region_ids = routes.iter().map(|route| route.region_id).collect();
        let wanted = FindRegionsRequest { region_ids, limit, ..FindRegionsRequest::default() };
        let answer = in_time(leader.overview().find_regions(wanted)).await;
        regions = answer.map(|answer| answer.into_inner().regions).unwrap_or_default();
    }
    let rows = routes.into_iter().map(|route| RangeRow::loaded(route, &regions));
    Ok(merged(page(rows, next), json!({ "keyspace": found.keyspaces.pop().map(KeyspaceRow::from) })))
}

/// `/keyspaces/NAME/advice`.
pub async fn advice(view: &View, name: &str, query: &Query) -> Result<Value, Error> {
    let found = view.leader()?.keyspaces().advise(AdviseRequest { keyspace: name.to_owned() }).await?;
    query.page(found.into_inner().advice, AdviceRow::from)
}

/// `/procedures`.
pub async fn procedures(view: &View, query: &Query) -> Result<Value, Error> {
    let found = view.leader()?.operations().list_procedures(ListProceduresRequest {}).await?;
    query.page(found.into_inner().procedures, ProcedureRow::from)
}
