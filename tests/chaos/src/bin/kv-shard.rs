//! A datanode on the shard layer and PostgreSQL that serves the `KeyValue` service, so that the harness's workloads run on it.
//!
//! Each put compares the row with the value in memory. If they differ, the process exits, which fails the run. Each put also
//! records a deposit of 1, and stores the key's balance as computed from memory.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use datanode::MetaClient;
use datanode::shard::{self, Codec, KeyRange, Node, Shard, Turn};
use datanode_postgres::{Postgres, Tx, in_range};
use metasrv_proto::admin::key_value_server::{KeyValue, KeyValueServer};
use metasrv_proto::admin::{
    DatanodeStatusRequest, DatanodeStatusResponse, GetRequest, GetResponse, PutRequest, PutResponse,
    ScanRequest, ScanResponse,
};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

/// Number of regions that this process has loaded from the beginning.
static LOADS: AtomicU64 = AtomicU64::new(0);

/// Pause before a start is retried while the database is unavailable. In production, a supervisor would restart the process.
const START_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A key's value and balance.
type Entry = (Vec<u8>, i64);

/// The pairs of one region. Each keyspace has a table of the same name.
struct Pairs<const HASHED: bool>(HashMap<Vec<u8>, Entry>);

impl<const HASHED: bool> Shard for Pairs<HASHED> {
    const KEYSPACE: &'static str = if HASHED { "hashed" } else { "ranged" };
    type Store = Postgres;
    type Change = (Vec<u8>, Entry);
    const CODEC: Codec<Self::Change> = Codec::SERDE;

    async fn load(tx: &Tx, keys: &KeyRange) -> shard::Result<Self> {
        let sql =
            format!("SELECT key, value, balance FROM {} WHERE {}", Self::KEYSPACE, in_range("place", keys));
        let pairs =
            tx.query(&sql, &[]).await?.iter().map(|row| (row.get(0), (row.get(1), row.get(2)))).collect();
        LOADS.fetch_add(1, Relaxed);
        Ok(Pairs(pairs))
    }

    fn apply(&mut self, (key, value): Self::Change) {
        self.0.insert(key, value);
    }
}

struct Service<const HASHED: bool>(Node<Pairs<HASHED>>);

#[tonic::async_trait]
impl<const HASHED: bool> KeyValue for Service<HASHED> {
    async fn put(&self, request: Request<PutRequest>) -> Reply<PutResponse> {
        let PutRequest { key, value, .. } = request.into_inner();
        self.0.handle(async { Ok(put(&self.0, &key, value).await?) }).await?;
        // The shard layer does not expose the epoch.
        Ok(Response::new(PutResponse::default()))
    }

    async fn get(&self, request: Request<GetRequest>) -> Reply<GetResponse> {
        let GetRequest { key, max_age_ms, .. } = request.into_inner();
        let view = |state: &Pairs<HASHED>| state.0.get(&key).map(|(value, _)| value.clone());
        let value = match max_age_ms {
            Some(age) => self.0.read_within(&key, Duration::from_millis(age), view).await?,
            None => self.0.read(&key, view).await?,
        };
        Ok(Response::new(GetResponse { value }))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Reply<ScanResponse> {
        Err(Status::unimplemented("the shard layer reads one key at a time"))
    }

    async fn status(&self, _: Request<DatanodeStatusRequest>) -> Reply<DatanodeStatusResponse> {
        let (node_id, warming_up, region_loads) = (self.0.id(), !self.0.is_warmed_up(), LOADS.load(Relaxed));
        Ok(Response::new(DatanodeStatusResponse { node_id, warming_up, region_loads, ..Default::default() }))
    }
}

async fn put<const HASHED: bool>(
    node: &Node<Pairs<HASHED>>,
    key: &[u8],
    value: Vec<u8>,
) -> shard::Result<()> {
    let table = Pairs::<HASHED>::KEYSPACE;
    // `RETURNING` reads the table as it was before the statement.
    let sql = format!(
        "WITH deposit AS (INSERT INTO {table}_deposits VALUES ($1)) \
         INSERT INTO {table} VALUES ($1, $2, $3, $4) ON CONFLICT (key) DO UPDATE SET value = $3, balance = $4 \
         RETURNING (SELECT value FROM {table} WHERE key = $1)"
    );
    node.write(key, async move |Turn { state, tx, place, .. }| {
        let (known, balance) =
            state.0.get(key).map_or((None, 1), |(value, balance)| (Some(value), balance + 1));
        let stored: Option<Vec<u8>> = tx.query_one(&sql, &[&key, &place, &value, &balance]).await?.get(0);
        if stored.as_ref() != known {
            eprintln!("error: {} is {stored:?} in the database, and {known:?} in memory", key.escape_ascii());
            std::process::exit(1);
        }
        Ok((Some((key.to_vec(), (value, balance))), ()))
    })
    .await
}

async fn serve<const HASHED: bool>(
    id: &str,
    addr: &str,
    metasrv: &str,
    url: &str,
) -> Result<(), Box<dyn std::error::Error>> {
    let table = Pairs::<HASHED>::KEYSPACE;
    let schema = format!(
        "CREATE TABLE IF NOT EXISTS {table} (key bytea PRIMARY KEY, place bytea NOT NULL, value bytea NOT NULL, balance bigint NOT NULL DEFAULT 0);
         CREATE TABLE IF NOT EXISTS {table}_deposits (key bytea NOT NULL);
         CREATE INDEX IF NOT EXISTS {table}_place ON {table} (place);"
    );
    let incoming = TcpIncoming::bind(addr.parse()?)?.with_nodelay(Some(true));
    let node = loop {
        let client = MetaClient::datanode(metasrv.split(','), id.parse()?)?;
        let start = async {
            Node::<Pairs<HASHED>>::start(client, addr, Postgres::connect(url, &schema).await?).await
        };
        match start.await {
            Err(shard::Error::Retry(why)) => eprintln!("retrying the start: {why}"),
            started => break started?,
        }
        tokio::time::sleep(START_RETRY_DELAY).await;
    };
    let (_reporter, health) = tonic_health::server::health_reporter();
    let server =
        Server::builder().add_service(health).add_service(KeyValueServer::new(Service(node.clone())));
    Ok(node.run(server.serve_with_incoming(incoming)).await?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [keyspace, id, addr, metasrv, url] if keyspace == "ranged" => {
            serve::<false>(id, addr, metasrv, url).await
        }
        [keyspace, id, addr, metasrv, url] if keyspace == "hashed" => {
            serve::<true>(id, addr, metasrv, url).await
        }
        _ => Err("usage: kv-shard ranged|hashed NODE_ID HOST:PORT METASRV[,METASRV...] POSTGRES_URL".into()),
    }
}
