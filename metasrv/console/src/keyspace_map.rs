//! Handler of `/keyspaces/NAME/map`: a keyspace as a bounded number of cells, with its unwritable key ranges
//! and its hottest key.
//!
//! A map needs the state of every region that it covers, so all browsers share each map for a short time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::health_verdict::Writer;
use metasrv_proto::admin::{
    FindRegionsRequest, HotRegion, ListHotRegionsRequest, ListKeyspacesRequest, Route,
};
use metasrv_report::hot_keys::hottest_key;
use metasrv_report::text::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::error::Error;
use super::hot_regions;
use super::json::merge_json;
use super::link::Link;
use super::query::Query;
use super::regions::{MAX_FOUND_REGIONS, WRITERS};
use super::strip::{Segment, Strip};
use super::view::View;

const DEFAULT_CELLS: usize = 128;
const MAX_CELLS: usize = 256;

/// Maximum number of cached maps. A map of 256 cells with bounds of 256 bytes takes about 500 KB.
const MAX_CACHED_MAPS: usize = 16;

/// Minimum time for which a map is reused.
const MIN_CACHE_TIME: Duration = Duration::from_secs(1);

/// While the verdict is unchanged, a map is reused for this multiple of the time that reading its regions took.
/// This limits the leader's work.
const CACHE_TIME_FACTOR: u32 = 10;

/// Time limit for reading the state of all regions. Leaves time for the routes within a request's 8 s.
const STATE_TIMEOUT: Duration = Duration::from_secs(4);

/// The part of a keyspace that a map shows, and its resolution.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MapRequest {
    keyspace: String,
    /// Number of regions to skip.
    after: usize,
    /// Maximum number of regions to cover.
    count: usize,
    cells: usize,
}

struct CachedMap {
    map: Value,
    built_at: Instant,
    /// Time that the leader took to report the regions of a large keyspace.
    cost: Duration,
    /// The summary of the cluster's verdict when the map was built.
    summary: String,
}

impl CachedMap {
    fn is_fresh(&self, view: &View) -> bool {
        let factor = if self.summary == view.status.summary { CACHE_TIME_FACTOR } else { 1 };
        self.built_at.elapsed() < MIN_CACHE_TIME.max(self.cost * factor)
    }
}

/// The lock is held while the map is built, so that concurrent requests wait for that map.
type Slot = Arc<tokio::sync::Mutex<Option<CachedMap>>>;

/// The recently built maps.
#[derive(Default)]
pub struct MapCache(Mutex<BTreeMap<MapRequest, Slot>>);

impl MapCache {
    /// Handles `GET /keyspaces/NAME/map`.
    pub async fn map(&self, view: &View, keyspace: &str, query: &Query) -> Result<Value, Error> {
        let size =
            |name| Ok::<_, Error>(query.number(name)?.map(|it| usize::try_from(it).unwrap_or(usize::MAX)));
        let request = MapRequest {
            keyspace: keyspace.to_owned(),
            after: size("after")?.unwrap_or(0),
            count: size("count")?.unwrap_or(usize::MAX),
            cells: size("cells")?.unwrap_or(DEFAULT_CELLS),
        };
        if !(1..=MAX_CELLS).contains(&request.cells) {
            return Err(Error::invalid_field("cells", format!("must be from 1 to {MAX_CELLS}")));
        }
        let slot = self.slot(&request);
        let mut slot = slot.lock().await;
        if let Some(cached) = slot.as_ref().filter(|cached| cached.is_fresh(view)) {
            return Ok(cached.map.clone());
        }
        let (map, cost) = build(view, &request).await?;
        let summary = view.status.summary.clone();
        *slot = Some(CachedMap { map: map.clone(), built_at: Instant::now(), cost, summary });
        Ok(map)
    }

    fn slot(&self, request: &MapRequest) -> Slot {
        let mut slots = self.0.lock();
        if slots.len() >= MAX_CACHED_MAPS && !slots.contains_key(request) {
            slots.clear();
        }
        Arc::clone(slots.entry(request.clone()).or_default())
    }
}

/// Builds a map. Also returns the time that the leader took to report a large keyspace.
async fn build(view: &View, request: &MapRequest) -> Result<(Value, Duration), Error> {
    let (at, name) = (Timestamp(view.now_ms()), request.keyspace.as_str());
    let listed = view.nearest()?.keyspaces().list(ListKeyspacesRequest { name: name.to_owned() }).await?;
    let listed = listed.into_inner();
    let regions = listed.routes.len();
    let segment = |route: Route| Segment {
        region_id: route.region_id,
        node_id: route.node_id,
        range: route.range.unwrap_or_default(),
        ..Segment::default()
    };
    let segments = listed.routes.into_iter().skip(request.after).take(request.count).map(segment).collect();
    let mut strip = Strip { position: request.after, segments };
    let is_large = strip.segments.len() > MAX_FOUND_REGIONS;
    let states = async {
        let began = Instant::now();
        let read = timeout(STATE_TIMEOUT, read_states(view.leader().ok()?, name, &mut strip.segments)).await;
        Some((matches!(read, Ok(Ok(()))), began.elapsed()))
    };
    let of_keyspace = ListHotRegionsRequest { keyspace: name.to_owned(), ..Default::default() };
    let (states, hot) = tokio::join!(states, hot_regions::list(view, of_keyspace));
    let (is_complete, cost) = states.unwrap_or_default();
    let (outages, outage_count) = strip.outages();
    let map = json!({
        "at": at,
        "regions": regions,
        "complete": is_complete,
        "load": strip.segments.iter().filter_map(|segment| segment.load).reduce(u64::saturating_add),
        "cells": strip.cells(request.cells),
        "unwritable": outages,
        "unwritable_count": outage_count,
        "hot_key": place_hottest_key(&hot.unwrap_or_default(), &strip),
    });
    Ok((map, if is_large { cost } else { Duration::ZERO }))
}

/// Fills in the load and the writer of each segment.
async fn read_states(leader: &Link, keyspace: &str, segments: &mut [Segment]) -> Result<(), tonic::Status> {
    let indexes: HashMap<u64, usize> = segments.iter().map(|segment| segment.region_id).zip(0..).collect();
    let limit = u32::try_from(MAX_FOUND_REGIONS).unwrap_or(u32::MAX);
    let all = FindRegionsRequest { limit, group: Some(keyspace.to_owned()), ..FindRegionsRequest::default() };
    let filters = match indexes.len() {
        0 => Vec::new(),
        1..=MAX_FOUND_REGIONS => {
            vec![FindRegionsRequest { region_ids: indexes.keys().copied().collect(), ..all }]
        }
        // Read the unwritable regions first, so that a timeout loses only loads.
        _ => {
            let writers = [Writer::None, Writer::InDoubt].map(|writer| writer.name().to_owned()).into();
            vec![FindRegionsRequest { writers, ..all.clone() }, all]
        }
    };
    for mut filter in filters {
        loop {
            let page = leader.overview().find_regions(filter.clone()).await?.into_inner().regions;
            for region in &page {
                if let Some(segment) = indexes.get(&region.region_id).and_then(|at| segments.get_mut(*at)) {
                    segment.load = region.load;
                    segment.writer = WRITERS.into_iter().find(|writer| writer.name() == region.writer);
                }
            }
            match page.last().filter(|last| page.len() == MAX_FOUND_REGIONS && last.region_id > filter.after)
            {
                Some(last) => filter.after = last.region_id,
                None => break,
            }
        }
    }
    Ok(())
}

/// Describes the key with the most requests per second. Its `position` is null if its region is not in `strip`.
fn place_hottest_key(hot_regions: &[HotRegion], strip: &Strip) -> Option<Value> {
    let key = hottest_key(hot_regions)?;
    let index = strip.segments.iter().position(|segment| segment.region_id == key.region_id);
    Some(merge_json(key, json!({ "position": index.map(|index| strip.position + index) })))
}
