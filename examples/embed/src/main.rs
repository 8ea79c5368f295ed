//! An example of the low-level API: a sharded key-value service. Start three processes, then send requests to any of them:
//!
//! ```text
//! embed 1 127.0.0.1:7001 127.0.0.1:3002 /tmp/pairs       id, own address, metasrv, a shared directory
//! metactl keyspace create pairs --hash --wait
//! embed ask 127.0.0.1:7001 put user-17 hello             or send that line over TCP
//! embed ready 7001                                       a readiness probe, at $POD_IP or 127.0.0.1
//! ```
//!
//! If metasrv uses TLS, set `TLS_CA`, `TLS_CERTIFICATE` and `TLS_KEY`. The example's own port stays plaintext.
//!
//! This file has the server and the routing, `store.rs` implements `RegionServer`, and `log.rs` fences the files.
//! The log is in the package's library. If you copy and rename the package, change the imports of `embed::log` to match.

mod store;
#[cfg(test)]
mod tests;

use std::io::Result as Io;
use std::{path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use datanode::{ClientTls, prelude::*, tls::TlsFiles};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::{net::TcpListener, net::TcpStream, sync::OnceCell, task::JoinHandle};

use store::Store;

const KEYSPACE: &str = "pairs";

/// Time limit of a client's request, and of an orderly stop.
const LIMIT: Duration = Duration::from_secs(10);

/// Time limit of one attempt at another process. A paused process accepts connections and never answers.
const ATTEMPT: Duration = Duration::from_secs(2);

/// Time after which the process is ready even if its followers are still loading.
const WARM_UP: Duration = Duration::from_secs(600);

struct Service {
    store: Arc<Store>,
    keeper: Arc<RegionAliveKeeper>,
    client: MetaClient,
    router: OnceCell<Router>,
    warming_up: JoinHandle<bool>,
}

impl Service {
    async fn router(&self) -> Result<&Router, ClientError> {
        self.router.get_or_try_init(|| self.client.keyspace(KEYSPACE, LIMIT)).await
    }

    async fn answer(&self, line: &str) -> Result<String, Status> {
        let id = |region: &str| RegionId(region.parse().unwrap_or(0));
        let mut words = line.split(' ').collect::<Vec<_>>();
        // A process of another installation may have had this address before, and the same region ids.
        if let ["in", identity, "at", ..] = words[..] {
            self.keeper.check_installation(identity)?;
            words.drain(..2);
        }
        match words[..] {
            // Forward a client's request to the writer of its key's region.
            ["put", key, _] | ["get", key] if (1..=120).contains(&key.len()) => {
                let router = self.router().await;
                let router = router.map_err(|why| Status::unavailable(format!("{why}. {}", why.advice())))?;
                let call = async |to: Route| {
                    let request = format!("in {} at {} {line}", to.identity(), to.region_id);
                    let answer = tokio::time::timeout(ATTEMPT, ask(&to.node_addr, &request)).await;
                    answer.map_err(|_| Status::unavailable(format!("{} did not respond", to.node_addr)))?
                };
                Ok(router.call_idempotent(key.as_bytes(), LIMIT, call).await?)
            }
            // Serve a forwarded request if this process is the writer, and refuse it otherwise.
            ["at", region, "put", key, value] => {
                let guard = self.keeper.admit(id(region), key.as_bytes(), ATTEMPT / 2).await?;
                self.store.put(id(region), guard.epoch(), &[(key, value)]).await?;
                guard.check().map_err(NotWritable::outcome_unknown)?;
                Ok("ok".to_owned())
            }
            ["at", region, "get", key] => {
                let guard = self.keeper.read_guard(id(region)).map_err(NotWritable::refusal)?;
                self.keeper.covers(id(region), key.as_bytes())?;
                let value = self.store.get(id(region), key).await?;
                guard.confirm().await?;
                Ok(value.unwrap_or_default())
            }
            // From the readiness probe: a rolling restart waits until the followers here have loaded.
            ["ready"] if self.warming_up.is_finished() => Ok("ok".to_owned()),
            ["ready"] => Err(Status::unavailable("followers are still loading")),
            _ => Err(Status::invalid_argument(
                "expected `put KEY VALUE` or `get KEY`, with a key of 1 to 120 bytes",
            )),
        }
    }

    async fn talk(self: Arc<Self>, mut stream: TcpStream) {
        let (reading, mut writing) = stream.split();
        let mut lines = BufReader::new(reading).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let answer = self.answer(&line).await.unwrap_or_else(|status| match status.code() {
                Code::FailedPrecondition => format!("refused: {}", status.message()),
                _ => format!("error: {}", status.message()),
            });
            let _ = writing.write_all(format!("{answer}\n").as_bytes()).await;
        }
    }
}

/// Sends a line to another process. Its refusals are told from all else by their first word.
async fn ask(addr: &str, line: &str) -> Result<String, Status> {
    let lost = |error: std::io::Error| Status::unavailable(format!("{addr}: {error}"));
    let mut stream = TcpStream::connect(addr).await.map_err(lost)?;
    stream.write_all(format!("{line}\n").as_bytes()).await.map_err(lost)?;
    let answer = BufReader::new(stream).lines().next_line().await.map_err(lost)?;
    let answer = answer.ok_or_else(|| Status::unavailable("the datanode closed the connection"))?;
    match answer.split_once(": ") {
        Some(("refused", why)) => Err(Status::failed_precondition(why)),
        Some(("error", why)) => Err(Status::unknown(why)),
        _ => Ok(answer),
    }
}

/// Returns the files for connecting to metasrv with TLS, if the environment names them.
fn tls_files() -> Result<Option<TlsFiles>, String> {
    let names = ["TLS_CA", "TLS_CERTIFICATE", "TLS_KEY"];
    let [ca, certificate, key] = names.map(|name| std::env::var_os(name).map(PathBuf::from));
    TlsFiles::from_paths(ca, certificate, key).map_err(|missing| format!("{} is not set", names[missing]))
}

async fn run(arguments: Vec<String>) -> Result<String, Box<dyn std::error::Error>> {
    let (id, addr, metasrv, directory) = match arguments.as_slice() {
        [verb, addr, words @ ..] if verb == "ask" => {
            return ask(addr, &words.join(" ")).await.map_err(|status| status.message().into());
        }
        [verb, port] if verb == "ready" => {
            let ip = std::env::var("POD_IP").unwrap_or_else(|_| "127.0.0.1".to_owned());
            let addr = std::net::SocketAddr::new(ip.parse()?, port.parse()?).to_string();
            return ask(&addr, "ready").await.map_err(|status| status.message().into());
        }
        [id, addr, metasrv, directory] => (id.parse()?, addr, metasrv, PathBuf::from(directory)),
        _ => return Err("usage: embed ID ADDR METASRV DIRECTORY, or embed ask ADDR put KEY VALUE".into()),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let store = Arc::new(tokio::task::spawn_blocking(move || Store::new(&directory)).await??);
    let mut config = MetaClientConfig::new(metasrv.split(','), Role::Datanode, id);
    config.tls = tls_files()?.map(ClientTls::new).transpose()?;
    let client = MetaClient::try_new(config)?;
    let options = HeartbeatTaskOptions::new(client.clone(), addr, store.clone()).with_keyspaces([KEYSPACE]);
    let task = Arc::new(HeartbeatTask::try_new(options)?);
    task.start();
    let (keeper, warming_up) = (task.keeper().clone(), tokio::spawn(task.warmed_up(WARM_UP)));
    let service = Arc::new(Service { store, keeper, client, router: OnceCell::new(), warming_up });
    // Fetch the routes as soon as the keyspace exists: the first request may come while metasrv is down.
    let early = service.clone();
    tokio::spawn(async move {
        while early.router().await.is_err() {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    });
    let (heartbeats, port) = (task.clone(), addr.clone());
    let serving = tokio::spawn(async move {
        // An open port means "ready for regions" to scripts. So metasrv has to answer first.
        while heartbeats.responses() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let listener = TcpListener::bind(port).await?;
        loop {
            tokio::spawn(service.clone().talk(listener.accept().await?.0));
        }
    });
    tokio::select! {
        _ = terminate.recv() => task.shutdown(LIMIT).await?, // Its regions move away first.
        failed = serving => Io::<()>::map_err(failed?, |error| format!("{addr}: {error}"))?,
        end = task.ended() => return Err(format!("{end:?}").into()),
    }
    Ok(format!("datanode {id} has stopped"))
}

#[tokio::main]
async fn main() -> ExitCode {
    let ended = run(std::env::args().skip(1).collect()).await.map(|said| println!("{said}"));
    ended.map_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
