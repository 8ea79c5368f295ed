//! The clients of a site: a frontend that keeps running, and commands that start without any memory, as `metactl` does.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use metasrv_client::{ClientError, MetaClient, MetaClientConfig, Route, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{
    CreateKeyspaceRequest, FencingRequest, MergeRequest, MigrateRegionRequest, PutRequest, RecoverRequest,
    SplitRequest,
};
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::schema::keys::Keys;
use metasrv_store::snapshot::restore::{Guard, Restore};
use metasrv_store::snapshot::{Snapshot, file};
use metasrv_tls::{DeferredClose, Dialer};
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Endpoint;

use super::disk::STORAGE;
use super::laws::{CHOICE, CREATED};
use super::ledger::Ledger;
use super::{KEYS, KEYSPACE, NAMES, Site};
use crate::host::true_time;
use crate::replica::PREFIX;

const REASON: &str = "simulation";

/// Pause between two puts to a keyspace, and before a failed command is sent again.
const PAUSE: Duration = Duration::from_millis(300);

/// Time limit of a put, including its retries.
const PUT_LIMIT: Duration = Duration::from_secs(1);

/// Number of times that a command is sent before the operator gives up.
const ATTEMPTS: u32 = 20;

/// The main function of a frontend. Writes to each keyspace once it exists.
pub(super) async fn frontend(
    site: Site,
    config: MetaClientConfig,
    ledger: Ledger,
) -> Result<(), Box<dyn Error>> {
    let client = MetaClient::try_new(config)?;
    let routes = client.route_cache(0);
    let mut writers = JoinSet::new();
    for name in NAMES {
        let (client, routes, ledger) = (client.clone(), routes.clone(), ledger.clone());
        writers.spawn_local(async move {
            let router = loop {
                if routes.all().iter().any(|route| &*route.group == name)
                    && let Ok(router) = client.keyspace_on(name, &routes, PUT_LIMIT).await
                {
                    break router;
                }
                sleep(PAUSE).await;
            };
            loop {
                if put(site, &router, &client.config().dialer).await {
                    ledger.entries().written_at.insert((site, name), true_time());
                }
                sleep(PAUSE).await;
            }
        });
    }
    writers.join_all().await;
    Ok(())
}

/// Writes a random key over a new connection. Returns whether the put was acknowledged.
async fn put(site: Site, router: &Router, dialer: &Dialer) -> bool {
    let key = [*KEYS.choose(&mut rand::rng()).unwrap_or(&KEYS[0])];
    let send = async |route: Route| {
        let endpoint = Endpoint::from_shared(format!("http://{}", route.node_addr));
        let endpoint = endpoint.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut datanode = KeyValueClient::new(dialer.channel(&endpoint, &DeferredClose::default()));
        let put = PutRequest { region_id: route.region_id, key: key.to_vec(), value: vec![site as u8] };
        timeout(PUT_LIMIT, datanode.put(route.request(put)))
            .await
            .map_err(|_| Status::unavailable("no answer"))?
    };
    router.call_idempotent(&key, PUT_LIMIT, send).await.is_ok()
}

/// A command of the operator.
#[derive(Clone, Debug)]
pub(super) enum Command {
    /// Creates a keyspace whose regions start at these keys.
    Create(&'static str, &'static str),
    Drop(&'static str),
    Split(&'static str, u8),
    Merge(&'static str, u8),
    Migrate {
        region: u64,
        to: u64,
    },
    /// Transfers the leadership to the replica with this name.
    Transfer(String),
    /// Runs `metactl recover`, with the names of keyspaces by id.
    Recover(BTreeMap<u64, String>),
    /// Runs `metactl fencing release`.
    Release,
}

impl Command {
    /// Sends the command until it succeeds or is refused for good. Returns the last error.
    pub async fn execute(&self, config: &MetaClientConfig) -> Result<(), Box<dyn Error>> {
        let mut attempts = 1..ATTEMPTS;
        loop {
            match self.send(&MetaClient::try_new(config.clone())?).await {
                Err(error) if !matches!(error, ClientError::NotFound(_)) && attempts.next().is_some() => {
                    if matches!(self, Command::Create(..)) && error.to_string().contains("exists") {
                        return Err(error.into());
                    }
                    sleep(PAUSE).await;
                }
                result => return Ok(result?),
            }
        }
    }

    async fn send(&self, client: &MetaClient) -> Result<(), ClientError> {
        let (keyspaces, reason) = (client.keyspaces(), REASON.to_owned());
        match self.clone() {
            Command::Create(name, bounds) => {
                let (name, bounds) = (name.to_owned(), bounds.bytes().map(|bound| vec![bound]).collect());
                let request =
                    CreateKeyspaceRequest { name, bounds, reason: CREATED.to_owned(), ..Default::default() };
                keyspaces.create(request).await.map(drop)
            }
            Command::Drop(name) => keyspaces.drop(name, REASON).await.map(drop),
            Command::Split(name, at) => {
                let request = SplitRequest { keyspace: name.to_owned(), at: vec![at], region_id: 0, reason };
                keyspaces.split(request).await.map(drop)
            }
            Command::Merge(name, at) => keyspaces
                .merge(MergeRequest { keyspace: name.to_owned(), at: vec![at], reason })
                .await
                .map(drop),
            Command::Migrate { region, to } => {
                let request = MigrateRegionRequest { region_id: region, to_node: Some(to), reason };
                client.operations().migrate_region(request).await.map(drop)
            }
            Command::Transfer(to) => client.admin().transfer_leadership(&to, REASON).await.map(drop),
            Command::Release => {
                let request = FencingRequest { release_storage: STORAGE.to_owned(), reason, on: None };
                client.operations().fencing(request).await.map(drop)
            }
            Command::Recover(names) => {
                let names = names.into_iter().collect();
                let request = RecoverRequest { reason, names, allow_gaps: true, ..RecoverRequest::default() };
                client.operations().with_deadline(Duration::from_secs(60)).recover(request).await.map(drop)
            }
        }
    }
}

/// Runs a new client of the main site, and checks I29. `rival` is a configured address at which the twin answers, while a
/// replica of the main site answers too.
pub(super) async fn visit(
    config: MetaClientConfig,
    rival: Option<String>,
    ledger: Ledger,
) -> Result<(), Box<dyn Error>> {
    let must_fail = rival.filter(|_| config.pin.is_none());
    let client = MetaClient::try_new(config)?;
    let router = client.keyspace(KEYSPACE, 3 * PUT_LIMIT).await;
    let leader = client.leader().map(|leader| leader.addr);
    let is_foreign = leader.is_some_and(|addr| ledger.entries().replicas.get(&addr) == Some(&Site::Twin));
    let what = match (router, must_fail) {
        (Ok(_), _) if is_foreign => "a new client has chosen the twin".to_owned(),
        (Ok(_), Some(rival)) => {
            format!("a new client has chosen an installation, although {rival} has another")
        }
        (Err(error), Some(rival)) if !error.to_string().contains(&rival) => {
            format!("the error of a new client does not name {rival}: {error}")
        }
        (Ok(router), None) => {
            put(Site::Main, &router, &client.config().dialer).await;
            return Ok(());
        }
        (Err(error), _) => return Err(error.into()),
    };
    ledger.entries().violate(CHOICE, what);
    Ok(())
}

/// Returns the bytes of a snapshot file, as `metactl snapshot save` writes it.
pub(super) async fn save(etcd: Members) -> Result<Vec<u8>, Box<dyn Error>> {
    Ok(file::encode(&Snapshot::take(&EtcdStore::new(etcd)?, PREFIX, "etcd").await?).0)
}

/// Restores a snapshot file, as `metactl snapshot restore --replace` does.
pub(super) async fn restore(etcd: Members, bytes: Vec<u8>) -> Result<(), Box<dyn Error>> {
    let (snapshot, digest) = file::decode(&bytes)?;
    let restore = Restore {
        store: &EtcdStore::new(etcd)?,
        keys: &Keys::new(PREFIX),
        guard: Guard::Queue,
        snapshot: &snapshot,
        digest,
        replace: true,
        given_up: None,
        least_wait: Duration::ZERO,
        reason: REASON,
        progress: &|_| (),
    };
    restore.run().await?;
    Ok(())
}
