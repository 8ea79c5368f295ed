//! A frontend of a mixed round: a router for each keyspace, and single requests to datanodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use metasrv_client::{KeyRange, MetaClient, Route, Router, Served};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, KeyValuePair, PutRequest, ScanRequest};
use tonic::Status;
use tonic::transport::Channel;

use super::keys::{KEYSPACES, Key};
use crate::chaos::region::writer::connection;

/// Time allowed for a new router to load its routes.
const ROUTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Pairs in one scan page of the range keyspace. Small, so that scans also continue inside a region.
const PAGE_PAIRS: u32 = 4;

/// Stands for stored bytes that are not a number. No put has this value, so the checker rejects the read.
const CORRUPT: u64 = u64::MAX;

/// One client of metasrv, with its own route watch and its own connections to datanodes.
pub struct Frontend {
    /// The client of metasrv.
    pub client: MetaClient,
    routers: Vec<Router>,
    channels: Mutex<HashMap<Arc<str>, Channel>>,
    /// The last route seen for each key, and the last one that had another datanode or region.
    seen: Mutex<HashMap<usize, (Route, Option<Route>)>>,
}

impl Frontend {
    /// Connects to the replicas, and waits for the routes of both keyspaces.
    pub async fn connect(replicas: &[String]) -> Result<Frontend, String> {
        let client = MetaClient::frontend(replicas).map_err(|error| error.to_string())?;
        let routes = client.route_cache(0);
        let mut routers = Vec::new();
        for (name, _) in KEYSPACES {
            let router = client.keyspace_on(name, &routes, ROUTER_TIMEOUT).await;
            routers.push(router.map_err(|error| format!("no router for keyspace {name}: {error}"))?);
        }
        Ok(Frontend { client, routers, channels: Mutex::default(), seen: Mutex::default() })
    }

    /// Returns the router of the key's keyspace.
    pub fn router(&self, key: &Key) -> &Router {
        &self.routers[key.keyspace]
    }

    /// Returns the key's current route, as far as the router knows.
    pub fn locate(&self, key: &Key) -> Option<Route> {
        self.router(key).locate(key.name.as_bytes())
    }

    /// Records the key's current route. Returns the route that the key had before it last changed its datanode or region.
    pub fn former_route(&self, key: &Key) -> Option<Route> {
        let route = self.locate(key)?;
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let (last, former) = seen.entry(key.index).or_insert_with(|| (route.clone(), None));
        let has_moved = (last.node_id, last.region_id) != (route.node_id, route.region_id);
        let previous = std::mem::replace(last, route);
        if has_moved {
            *former = Some(previous);
        }
        former.clone()
    }

    /// Sends one put.
    pub async fn put(&self, route: Route, key: &Key, value: u64) -> Result<(), Status> {
        let (key, value) = (key.name.clone().into(), value.to_string().into());
        self.datanode(&route)?.put(PutRequest { region_id: route.region_id, key, value }).await.map(drop)
    }

    /// Sends one get. Only the leader serves it without `max_age`.
    pub async fn get(
        &self,
        route: Route,
        key: &Key,
        max_age: Option<Duration>,
    ) -> Result<Option<u64>, Status> {
        let max_age_ms = max_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let request = GetRequest { region_id: route.region_id, key: key.name.clone().into(), max_age_ms };
        Ok(self.datanode(&route)?.get(request).await?.into_inner().value.as_deref().map(decode))
    }

    /// Reads one page of a strict scan, from the start of `rest`. Returns the values by key. Only the leader serves it
    /// unless `allow_follower` is set.
    pub async fn scan_page(
        &self,
        route: Route,
        rest: KeyRange,
        allow_follower: bool,
    ) -> Result<Served<HashMap<Vec<u8>, u64>>, Status> {
        // The order within a hashed region depends on the storage, so a page is the whole region.
        let (start, limit) = if rest.hashed { (Vec::new(), 0) } else { (rest.start.clone(), PAGE_PAIRS) };
        let request =
            ScanRequest { region_id: route.region_id, start, limit, max_age_ms: allow_follower.then_some(0) };
        let page = self.datanode(&route)?.scan(request).await?.into_inner();
        let Some(range) = page.range.filter(|range| range.has(&rest.start)) else {
            return Err(Status::failed_precondition("the region no longer has the scan's first key"));
        };
        let end = match page.pairs.last() {
            Some(last) if page.more && !rest.hashed => [last.key.as_slice(), &[0]].concat(),
            _ => range.end,
        };
        let found = page.pairs.into_iter().map(|KeyValuePair { key, value }| (key, decode(&value))).collect();
        Ok(Served { found, end })
    }

    fn datanode(&self, route: &Route) -> Result<KeyValueClient<Channel>, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&route.node_addr) {
            return Ok(KeyValueClient::new(channel.clone()));
        }
        // Nothing is sent without an address, so this is a refusal.
        let channel = connection(&route.node_addr)
            .ok_or_else(|| Status::failed_precondition("the datanode's address is not known yet"))?;
        channels.insert(Arc::clone(&route.node_addr), channel.clone());
        Ok(KeyValueClient::new(channel))
    }
}

fn decode(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(CORRUPT)
}
