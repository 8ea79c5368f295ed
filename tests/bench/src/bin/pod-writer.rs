//! The client of `make test-kubernetes`: in a pod, it puts one number after another into each region.
//!
//! `pod-writer METASRV [DIRECTORY]`, where the directory has `ca.crt`, `tls.crt` and `tls.key`. Each connection to port 7000 waits until all regions are
//! written to, and gets one line of JSON: the longest gap since the last such line, and how many acknowledged puts are not found.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::peer::PeerConnector;
use metasrv_client::{MetaClient, MetaClientConfig, Route, RouteCache, is_misdirected};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{PutRequest, ScanRequest};
use metasrv_proto::meta::Role;
use metasrv_tls::{ClientTls, Dialer, TlsFiles};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Between two puts to a region. It is a part of each gap.
const PACE: Duration = Duration::from_millis(25);

/// A datanode that takes longer is asked again, on a new connection.
const CALL: Duration = Duration::from_secs(1);

type Datanode = KeyValueClient<Channel>;

/// What one region has acknowledged.
#[derive(Clone, Copy, Default)]
struct Tally {
    puts: u64,
    longest_gap: Duration,
}

struct Frontend {
    routes: RouteCache,
    peers: PeerConnector,
    channels: Mutex<HashMap<Arc<str>, Channel>>,
}

impl Frontend {
    async fn datanode(&self, addr: &Arc<str>) -> Result<Datanode, Status> {
        if let Some(known) = self.channels.lock().await.get(addr) {
            return Ok(Datanode::new(known.clone()));
        }
        let channel = self.peers.connect(addr).await.map_err(Status::unavailable)?;
        self.channels.lock().await.insert(Arc::clone(addr), channel.clone());
        Ok(Datanode::new(channel))
    }

    /// Sends a request to the region's writer, and retries while the region has none.
    async fn ask<T>(
        &self,
        region: u64,
        call: impl AsyncFn(Datanode, &Route) -> Result<Response<T>, Status>,
    ) -> T {
        let attempt = async |route: Route| {
            let answer =
                timeout(CALL, async { call(self.datanode(&route.node_addr).await?, &route).await }).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("no answer")));
            if let Some(status) = answer
                .as_ref()
                .err()
                .filter(|status| status.code() != Code::FailedPrecondition || is_misdirected(status))
            {
                eprintln!("region {region} at {}: {}", route.node_addr, status.message());
                self.channels.lock().await.remove(&route.node_addr);
            }
            answer
        };
        loop {
            match self.routes.ask_idempotent(region, CALL * 10, attempt).await {
                Ok(answer) => return answer.into_inner(),
                Err(_) => sleep(PACE).await,
            }
        }
    }

    async fn write(&self, region_id: u64, tally: &watch::Sender<Tally>) {
        let mut last = Instant::now();
        for number in 0..=u64::MAX {
            let put = PutRequest { region_id, key: number.to_be_bytes().into(), value: Vec::new() };
            self.ask(region_id, async |mut datanode, to| datanode.put(to.request(put.clone())).await).await;
            let gap = std::mem::replace(&mut last, Instant::now()).elapsed();
            tally.send_modify(|tally| {
                *tally = Tally { puts: number + 1, longest_gap: tally.longest_gap.max(gap) }
            });
            sleep(PACE).await;
        }
    }

    /// How many of its first puts a region does not have.
    async fn lost(&self, region_id: u64, puts: u64) -> usize {
        let (mut found, mut more) = (BTreeSet::<Vec<u8>>::new(), true);
        while more {
            let scan = ScanRequest {
                region_id,
                start: found.last().cloned().unwrap_or_default(),
                ..Default::default()
            };
            let page = self
                .ask(region_id, async |mut datanode, to| datanode.scan(to.request(scan.clone())).await)
                .await;
            found.extend(page.pairs.into_iter().map(|pair| pair.key));
            more = page.more;
        }
        (0..puts).filter(|number| !found.contains(&number.to_be_bytes()[..])).count()
    }

    async fn report(
        &self,
        regions: &[(u64, watch::Sender<Tally>)],
    ) -> Result<(), Box<dyn std::error::Error>> {
        let listener = metasrv_tls::listen("[::]:7000".parse()?).await?;
        loop {
            let (mut asker, _) = listener.accept().await?;
            let (mut gap, mut puts, mut lost) = (Duration::ZERO, 0, 0);
            for (region, tally) in regions {
                tally.subscribe().changed().await?;
                let seen = *tally.borrow();
                tally.send_modify(|tally| tally.longest_gap = Duration::ZERO);
                (gap, puts) = (gap.max(seen.longest_gap), puts + seen.puts);
                lost += self.lost(*region, seen.puts).await;
            }
            let line = serde_json::json!({"regions": regions.len(), "gap_ms": gap.as_millis(), "puts": puts, "lost": lost});
            asker.write_all(format!("{line}\n").as_bytes()).await?;
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let metasrv = std::env::args().nth(1).ok_or("type: pod-writer METASRV [DIRECTORY]")?;
    let file = |name| std::env::args().nth(2).map(|directory| PathBuf::from(directory).join(name));
    let files = TlsFiles::from_paths(file("ca.crt"), file("tls.crt"), file("tls.key")).unwrap_or_default();
    let mut config = MetaClientConfig::new([metasrv], Role::Frontend, 0);
    config.tls = files.map(ClientTls::new).transpose()?;
    let peers = PeerConnector::new(Dialer::default().secured(config.tls.clone()));
    let frontend =
        Frontend { routes: MetaClient::try_new(config)?.route_cache(0), peers, channels: Mutex::default() };
    frontend.routes.ready(CALL * 60).await?;
    let regions: Vec<_> =
        frontend.routes.all().iter().map(|route| (route.region_id, watch::Sender::default())).collect();
    tokio::select! {
        _ = futures_util::future::join_all(regions.iter().map(|(region, tally)| frontend.write(*region, tally))) => Err("there are no regions".into()),
        failed = frontend.report(&regions) => failed,
    }
}
