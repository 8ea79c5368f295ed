//! Operator commands, sent through the real client. Snapshots go through the code that `metactl snapshot` uses.

use std::sync::Arc;
use std::time::Duration;

use metasrv_client::{ClientError, MetaClient, MetaClientConfig};
use metasrv_proto::admin::{
    ConfirmRestoreRequest, CreateKeyspaceRequest, MergeRequest, MigrateRegionRequest, RecoverRequest,
    SplitRequest,
};
use metasrv_proto::meta::Role;
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::schema::keys::Keys;
use metasrv_store::snapshot::restore::{Guard, Restore};
use metasrv_store::snapshot::{Snapshot, file};
use metasrv_store::store::{Change, Store as _, Txn};
use metasrv_tls::Dialer;

use super::cluster::{Cluster, OPERATOR, REPLICA, Step};
use crate::replica::{ETCD_PORT, PORT, PREFIX};

const KEYSPACE: &str = "names";
const REASON: &str = "interruption test";

/// Pause before a refused command is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A command that changes ranges or routes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Split { at: &'static str },
    Merge { at: &'static str },
    Migrate { region: u64, to: u64 },
    Recover,
}

impl Command {
    /// Whether the routes show the effect of the command.
    pub fn is_stored(self, cluster: &Cluster) -> bool {
        let mut ranges = cluster.routes.values().filter_map(|route| route.range.as_ref());
        match self {
            Command::Split { at } => ranges.any(|range| range.start == at.as_bytes()),
            Command::Merge { at } => ranges.all(|range| range.start != at.as_bytes()),
            Command::Recover => !cluster.routes.is_empty(),
            Command::Migrate { region, to } => {
                cluster.routes.get(&region).is_some_and(|route| route.node_id == to)
            }
        }
    }

    async fn send(self, config: MetaClientConfig) -> Result<(), ClientError> {
        let client = MetaClient::try_new(config)?;
        let (keyspace, reason) = (KEYSPACE.to_owned(), REASON.to_owned());
        match self {
            Command::Split { at } => {
                let request = SplitRequest { keyspace, at: at.into(), region_id: 0, reason };
                client.keyspaces().split(request).await.map(drop)
            }
            Command::Merge { at } => {
                client.keyspaces().merge(MergeRequest { keyspace, at: at.into(), reason }).await.map(drop)
            }
            Command::Recover => {
                let operations = client.operations().with_deadline(Duration::from_secs(60));
                operations.recover(RecoverRequest { reason, ..RecoverRequest::default() }).await.map(drop)
            }
            Command::Migrate { region, to } => {
                let request = MigrateRegionRequest { region_id: region, to_node: Some(to), reason };
                client.operations().migrate_region(request).await.map(drop)
            }
        }
    }
}

/// The operator's connections.
pub(super) struct Operator {
    client: MetaClient,
    /// Each command has a new client, as with `metactl`, because a client stays with the installation that it has met.
    config: MetaClientConfig,
    etcd: Members,
}

impl Operator {
    pub fn connect(cluster: &mut Cluster) -> Step<Operator> {
        let dialer = Dialer::over(Arc::new(cluster.net.of(OPERATOR)));
        let mut config = MetaClientConfig::new([format!("{REPLICA}:{PORT}")], Role::Frontend, 0);
        config.dialer = dialer.clone();
        let first = config.clone();
        let client = cluster.call(OPERATOR, async { MetaClient::try_new(first) })?;
        let etcd =
            Members { endpoints: vec![format!("http://e0:{ETCD_PORT}")], dialer, ..Members::default() };
        Ok(Operator { client: client.map_err(|error| error.to_string())?, config, etcd })
    }

    /// Sends a command until the routes show its effect. Returns in the tick of that commit, before any datanode has learned of it.
    ///
    /// `stop` runs before every tick, and ends the wait early by returning true.
    pub fn execute_until(
        &self,
        cluster: &mut Cluster,
        command: Command,
        mut stop: impl FnMut(&mut Cluster) -> Step<bool>,
    ) -> Step {
        if command.is_stored(cluster) {
            return Ok(());
        }
        cluster.note(&format!("{command:?}"));
        let mut answer = cluster.spawn(OPERATOR, command.send(self.config.clone()))?;
        cluster.retry(&format!("stuck: {command:?} is not carried out"), |cluster| {
            if command.is_stored(cluster) || stop(cluster)? {
                return Ok(true);
            }
            if let Some(Err(error)) = answer.take() {
                cluster.note(&format!("{command:?} failed: {error}"));
                let config = self.config.clone();
                answer = cluster.spawn(OPERATOR, async move {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    command.send(config).await
                })?;
            }
            Ok(false)
        })
    }

    /// Sends a command until the routes show its effect.
    pub fn execute(&self, cluster: &mut Cluster, command: Command) -> Step {
        self.execute_until(cluster, command, |_| Ok(false))
    }

    /// Waits until `count` datanodes are registered.
    pub fn await_nodes(&self, cluster: &mut Cluster, count: usize) -> Step {
        self.repeat(cluster, "datanodes do not register", async move |client| {
            Ok(client.admin().list_nodes().await?.nodes.len() >= count)
        })
    }

    pub fn create_keyspace(&self, cluster: &mut Cluster, bounds: &[&str]) -> Step {
        let request = CreateKeyspaceRequest {
            name: KEYSPACE.to_owned(),
            bounds: bounds.iter().map(|bound| bound.as_bytes().to_vec()).collect(),
            reason: REASON.to_owned(),
            ..CreateKeyspaceRequest::default()
        };
        cluster.known_regions.clear();
        cluster.history.borrow_mut().keyspace_created();
        self.repeat(cluster, "the keyspace is not created", async move |client| {
            client.keyspaces().create(request).await.map(|_| true)
        })
    }

    pub fn drop_keyspace(&self, cluster: &mut Cluster) -> Step {
        cluster.note("drop the keyspace");
        self.repeat(cluster, "stuck: the keyspace is not dropped", async |client| {
            client
                .keyspaces()
                .with_deadline(Duration::from_secs(30))
                .drop(KEYSPACE, REASON)
                .await
                .map(|_| true)
        })?;
        cluster.history.borrow_mut().keyspace_dropped();
        Ok(())
    }

    /// Waits until no procedure is running.
    pub fn await_procedures(&self, cluster: &mut Cluster) -> Step {
        self.repeat(cluster, "stuck: a procedure does not end", async |client| {
            Ok(client.operations().procedures().await?.procedures.is_empty())
        })
    }

    /// Fails if `metactl fsck` would report a finding.
    pub fn check_store(&self, cluster: &mut Cluster) -> Step {
        let client = self.client.clone();
        let checked = cluster.call(OPERATOR, async move { client.operations().check_store().await })?;
        let findings = checked.map_err(|error| format!("fsck fails: {error}"))?.findings;
        findings.first().map_or(Ok(()), |finding| Err(format!("fsck: {}: {}", finding.key, finding.what)))
    }

    /// Confirms the restore only if the leader keeps some keys without a writer until that confirmation.
    pub fn confirm_restore_if_held(&self, cluster: &mut Cluster) -> Step {
        let operations = self.client.operations();
        let confirmed = cluster.call(OPERATOR, async move {
            let request = |dry_run| ConfirmRestoreRequest { reason: REASON.to_owned(), dry_run };
            if operations.confirm_restore(request(true)).await?.released.is_empty() {
                return Ok(Vec::new());
            }
            operations.confirm_restore(request(false)).await.map(|response| response.released)
        })?;
        // A leader may not be elected yet. The caller tries again.
        match confirmed {
            Ok(released) if released.is_empty() => {}
            outcome => cluster.note(&format!("confirm the restore: {outcome:?}")),
        }
        Ok(())
    }

    /// Returns the bytes of a snapshot file.
    pub fn save_snapshot(&self, cluster: &mut Cluster) -> Step<Vec<u8>> {
        let etcd = self.etcd.clone();
        let saved = cluster.call(OPERATOR, async move {
            let snapshot = Snapshot::take(&EtcdStore::new(etcd)?, PREFIX, "etcd").await?;
            Ok::<_, Box<dyn std::error::Error>>(file::encode(&snapshot).0)
        })?;
        saved.map_err(|error| format!("the snapshot is not saved: {error}"))
    }

    /// Stops the replica, replaces the store with the snapshot, and starts the replica again.
    pub fn restore(&self, cluster: &mut Cluster, snapshot: &[u8]) -> Step {
        cluster.note("restore the snapshot");
        cluster.stop_replica()?;
        let (snapshot, digest) = file::decode(snapshot)?;
        let etcd = self.etcd.clone();
        let restored = cluster.call(OPERATOR, async move {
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
            restore.run().await
        })?;
        restored.map_err(|error| format!("the restore fails: {error}"))?;
        cluster.start_replica()
    }

    /// Stops the replica, deletes all keys, and starts the replica again.
    pub fn erase(&self, cluster: &mut Cluster) -> Step {
        cluster.note("erase etcd");
        cluster.stop_replica()?;
        let etcd = self.etcd.clone();
        let erased = cluster.call(OPERATOR, async move {
            let store = EtcdStore::new(etcd)?;
            for record in store.list(&Keys::new(PREFIX).all()).await?.records {
                store
                    .commit(Txn { compares: Vec::new(), changes: vec![Change::Delete { key: record.key }] })
                    .await?;
            }
            Ok::<_, Box<dyn std::error::Error>>(())
        })?;
        erased.map_err(|error| format!("etcd is not erased: {error}"))?;
        cluster.start_replica()
    }

    /// Repeats a call until it returns true.
    fn repeat(
        &self,
        cluster: &mut Cluster,
        failure: &str,
        call: impl AsyncFnOnce(MetaClient) -> Result<bool, ClientError> + Clone + 'static,
    ) -> Step {
        cluster.retry(failure, |cluster| {
            let (call, config) = (call.clone(), self.config.clone());
            match cluster.call(OPERATOR, async move { call(MetaClient::try_new(config)?).await })? {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => cluster.note(&format!("a command failed: {error}")),
            }
            cluster.sleep(RETRY_PAUSE).map(|()| false)
        })
    }
}
