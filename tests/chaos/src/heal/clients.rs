//! Writes to every region of a [`Site`] once a second, and notes when each was last written.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig, Route, Router};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use metasrv_proto::meta::Role;
use metasrv_tests::http::Client;
use metasrv_tests::secured::channel;
use metasrv_tests::wait::{PATIENCE, now};
use metasrv_tls::ClientTls;
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::site::{Pool, REGIONS, Site};
use crate::status::evidence::Evidence;
use crate::text;
use crate::workload::Key;

const INTERVAL: Duration = Duration::from_secs(1);

/// Time limit of a write. A region of the workers fails if it has not worked for as long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// A pool, and the position of a region in its keyspace.
pub type Slot = (Pool, usize);

/// The state that the clients share.
pub struct Clients {
    router: Router,
    grpc_tls: ClientTls,
    http_tls: ClientTls,
    evidence: Arc<Mutex<Evidence>>,
    addrs: Mutex<BTreeMap<Pool, Vec<String>>>,
    /// The start of each region's latest successful write.
    written_at: Mutex<BTreeMap<Slot, BootTime>>,
    /// The keys of the acknowledged writes. No key is written twice.
    acknowledged: Mutex<Vec<(Pool, String)>>,
}

impl Clients {
    /// Starts the clients, which run until the tasks are dropped.
    pub async fn start(
        site: &Site,
        evidence: Arc<Mutex<Evidence>>,
    ) -> Result<(Arc<Clients>, JoinSet<()>), String> {
        let (grpc_tls, http_tls) = (site.tls(b"h2")?, site.tls(b"http/1.1")?);
        let mut config = MetaClientConfig::new(site.addrs(), Role::Frontend, 0);
        config.tls = Some(grpc_tls.clone());
        let router =
            MetaClient::try_new(config).map_err(text)?.keyspace("users", PATIENCE).await.map_err(text)?;
        let (addrs, written_at, acknowledged) = Default::default();
        let clients =
            Arc::new(Clients { router, grpc_tls, http_tls, evidence, addrs, written_at, acknowledged });
        clients.discover(site);
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&clients).follow_workers(site.apps[&Pool::Jobs].0.log_file()));
        for slot in slots(&[Pool::Rooms, Pool::Users, Pool::Accounts]) {
            tasks.spawn(Arc::clone(&clients).keep_writing(slot));
        }
        Ok((clients, tasks))
    }

    /// Learns the current addresses, as a load balancer would.
    pub fn discover(&self, site: &Site) {
        let addrs =
            |pool| site.running(pool).into_iter().map(|index| site.members[index].addr.clone()).collect();
        *self.addrs.lock() = Pool::ALL.map(|pool| (pool, addrs(pool))).into();
    }

    /// Returns the regions of these pools that have taken no write since a time.
    pub fn unwritten(&self, pools: &[Pool], since: BootTime) -> Vec<Slot> {
        let written_at = self.written_at.lock();
        slots(pools).filter(|slot| written_at.get(slot).is_none_or(|at| *at < since)).collect()
    }

    fn record(&self, slot: Slot, began: BootTime, has_succeeded: bool) {
        self.evidence.lock().record(&Key::ranged(format!("{slot:?}")), began, has_succeeded, now());
        self.written_at.lock().extend(has_succeeded.then_some((slot, began)));
    }

    async fn keep_writing(self: Arc<Self>, slot @ (pool, position): Slot) {
        let is_in_region = |key: &String| {
            usize::from(metasrv_proto::key::place(key.as_bytes(), true)[0]) * REGIONS / 256 == position
        };
        for key in (0_u64..).map(|number| format!("key-{number}")).filter(is_in_region) {
            let began = now();
            let has_succeeded = timeout(WRITE_TIMEOUT, self.write(pool, &key)).await == Ok(Some(()));
            self.record(slot, began, has_succeeded);
            self.acknowledged.lock().extend(has_succeeded.then_some((pool, key)));
            sleep(INTERVAL).await;
        }
    }

    async fn write(&self, pool: Pool, key: &str) -> Option<()> {
        let (method, path) = match pool {
            Pool::Rooms => ("POST", format!("/keys/{key}/increment")),
            Pool::Accounts => ("PUT", format!("/accounts/{key}/deposits/only")),
            Pool::Users | Pool::Jobs => {
                let put = |route: Route| async move {
                    let put = PutRequest { region_id: route.region_id, key: key.into(), value: key.into() };
                    self.datanode(&route).put(route.request(put)).await
                };
                return self.router.call_idempotent(key.as_bytes(), WRITE_TIMEOUT, put).await.ok().map(drop);
            }
        };
        let addr = self.addrs.lock().get(&pool)?.choose(&mut rand::rng())?.clone();
        let reply =
            Client::new(&addr).with_tls(self.http_tls.clone()).request(method, &path, "1").await.ok()?;
        (reply.status == 200).then_some(())
    }

    fn datanode(&self, route: &Route) -> KeyValueClient<Channel> {
        let port = route.node_addr.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
        KeyValueClient::new(channel(port, Some(self.grpc_tls.clone())))
    }

    /// Reads the writes of the workers from their log. Each region has one counter.
    async fn follow_workers(self: Arc<Self>, log: PathBuf) {
        let Ok(mut log) = std::fs::File::open(log).map(BufReader::new) else { return };
        loop {
            let began = now();
            sleep(INTERVAL / 4).await;
            for line in (&mut log).lines().map_while(Result::ok) {
                let position =
                    ["1", "5", "9", "d"].iter().position(|digit| line.contains(&format!("counter-{digit}")));
                position.into_iter().for_each(|position| self.record((Pool::Jobs, position), began, true));
            }
            for slot in self.unwritten(&[Pool::Jobs], began.before(WRITE_TIMEOUT)) {
                self.record(slot, began, false);
            }
        }
    }

    /// Returns the number of acknowledged writes that the storages lack, and the number of all.
    pub async fn lost_writes(&self, site: &Site) -> Result<(usize, usize), String> {
        let acknowledged = self.acknowledged.lock().clone();
        let keys =
            |of: Pool| acknowledged.iter().filter(move |(pool, _)| *pool == of).map(|(_, key)| key.as_str());
        let (jobs, database) = &site.apps[&Pool::Jobs];
        let (mut lost, worked) = jobs.lost_writes(database).await;
        for (pool, rows) in [
            (Pool::Rooms, "items WHERE value = 1 AND key"),
            (Pool::Accounts, "accounts WHERE balance = 1 AND name"),
        ] {
            let query =
                format!("SELECT count(*) FROM {rows} IN ('{}')", Vec::from_iter(keys(pool)).join("','"));
            lost += keys(pool).count() - site.apps[&Pool::Rooms].1.number(&query).await as usize;
        }
        for key in keys(Pool::Users) {
            let get = |route: Route| async move {
                let get = GetRequest { region_id: route.region_id, key: key.into(), ..Default::default() };
                self.datanode(&route).get(route.request(get)).await
            };
            let found = self.router.call_idempotent(key.as_bytes(), PATIENCE, get).await.map_err(text)?;
            lost += usize::from(found.into_inner().value != Some(key.into()));
        }
        Ok((lost, worked + acknowledged.len()))
    }
}

fn slots(pools: &[Pool]) -> impl Iterator<Item = Slot> {
    pools.iter().flat_map(|pool| (0..REGIONS).map(|position| (*pool, position)))
}
