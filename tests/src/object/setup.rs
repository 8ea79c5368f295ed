//! Real datanodes on a real S3 server, as the system tests and the benchmark start them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use datanode_object::object_store::ObjectStore;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_client::MetaClient;
use metasrv_proto::admin::CreateKeyspaceRequest;

use super::client::Keyspace;
use super::s3::{self, S3Server};
use crate::cluster::Cluster;
use crate::proxy::Proxy;
use crate::wait::now;

/// The time that is added to each request, as the distance to a cloud's bucket.
pub const LATENCY: Duration = Duration::from_millis(30);

/// Datanodes on one prefix of the bucket, behind a proxy.
pub struct Setup {
    /// The processes.
    pub cluster: Cluster,
    /// The proxy between the datanodes and the S3 server.
    pub proxy: Proxy,
    /// A client of metasrv.
    pub client: MetaClient,
    /// The prefix, reached without the proxy.
    pub store: Arc<dyn ObjectStore>,
}

impl Setup {
    /// Starts datanode 1, with `flags` and no delay.
    pub async fn start(server: &S3Server, prefix: &str, flags: &[(&str, &str)]) -> Setup {
        let proxy = Proxy::start(server.addr()).await;
        let builder =
            Cluster::builder().datanodes(1).bucket(s3::datanode_environment(&proxy.endpoint(), prefix));
        let cluster = flags
            .iter()
            .fold(builder, |builder, (flag, value)| builder.datanode_argument(flag, value))
            .start()
            .await;
        cluster.connected(&[1]).await;
        let client = MetaClient::frontend(cluster.addrs()).expect("a client");
        let store = s3::location(&server.endpoint(), prefix).store().expect("a client");
        Setup { cluster, proxy, client, store }
    }

    /// Starts datanodes 2 and 3.
    pub async fn grow(&mut self) {
        [2, 3].into_iter().for_each(|id| self.cluster.start_datanode(id));
        self.cluster.connected(&[1, 2, 3]).await;
    }

    /// Creates a range keyspace with these bounds.
    ///
    /// # Errors
    /// metasrv refuses.
    pub async fn keyspace(
        &self,
        name: &str,
        bounds: impl IntoIterator<Item = String>,
    ) -> Result<Keyspace, String> {
        let bounds: Vec<Vec<u8>> = bounds.into_iter().map(String::into_bytes).collect();
        let request = CreateKeyspaceRequest { name: name.to_owned(), bounds, ..Default::default() };
        self.client.keyspaces().create(request).await.map_err(|error| error.to_string())?;
        Keyspace::connect(&self.cluster.addrs(), name, BTreeMap::new()).await
    }
}

/// Returns the key with this number. Keys sort as their numbers do.
pub fn key(number: u64) -> String {
    format!("k{number:07}")
}

/// Stops a datanode with SIGTERM. Returns the regions that it moved, and the time that it took. All datanodes start with `flags`.
///
/// # Errors
/// A step failed, or a key was lost.
pub async fn orderly_stop(
    server: &S3Server,
    regions: u32,
    flags: &[(&str, &str)],
) -> Result<(usize, Duration), String> {
    let mut setup = Setup::start(server, "stop", flags).await;
    setup.proxy.set_delay(LATENCY);
    let keys: Vec<String> = (0..regions.into()).map(key).collect();
    let keyspace = setup.keyspace("stop", keys.iter().skip(1).cloned()).await?;
    stream::iter(&keys)
        .map(|key| keyspace.put(key, key.as_bytes()))
        .buffer_unordered(16)
        .try_collect::<()>()
        .await?;
    setup.grow().await;
    let (began, process) =
        (now(), setup.cluster.datanode(1).process.take().ok_or("datanode 1 does not run")?);
    process.terminate(Duration::from_secs(120)).await;
    let took = now().since(began);
    let check = async |key: &String| {
        keyspace
            .get(key)
            .await?
            .filter(|value| value == key.as_bytes())
            .map(drop)
            .ok_or_else(|| format!("{key} was lost"))
    };
    stream::iter(&keys).map(check).buffer_unordered(16).try_collect::<()>().await?;
    let mut events = Vec::new();
    crate::copies::read_events(&setup.client, &mut events).await?;
    Ok((events.iter().filter(|event| event.kind == "region_migrated").count(), took))
}
