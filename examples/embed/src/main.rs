//! A sharded key-value service. Start it three times, then ask any of them:
//!
//! ```text
//! embed 1 127.0.0.1:7001 127.0.0.1:3002 /tmp/pairs       id, own address, metasrv, a directory that all of them see
//! metactl keyspace create pairs --hash --wait
//! embed ask 127.0.0.1:7001 put user-17 hello             or send that line over TCP
//! ```

use std::fs::{self, File};
use std::io::{Read as _, Result as Io, Write as _};
use std::{path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use datanode::prelude::*;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::{net::TcpListener, net::TcpStream, sync::OnceCell};

const LIMIT: Duration = Duration::from_secs(10);

/// All pairs, one file each, and beside them the newest epoch of each region. One storage serves all regions, so a split or a merge moves nothing.
struct Store {
    directory: PathBuf,
    /// Two processes of one node are two owners.
    process: u64,
}

impl Store {
    /// Does something while nobody else can raise the region's epoch; `work` gets what the storage has: "EPOCH PROCESS".
    fn locked<T>(&self, region: RegionId, work: impl FnOnce(&mut File, &str) -> Io<T>) -> Io<T> {
        let path = self.directory.join("epochs").join(region.to_string());
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        file.lock()?;
        let mut all = String::new();
        file.read_to_string(&mut all)?;
        // What was torn by a crash has no end of line, and counts for nothing.
        let whole = all.rsplit_once('\n').map_or("", |(whole, _)| whole);
        work(&mut file, whole.lines().rfind(|line| !line.is_empty()).unwrap_or_default())
    }

    /// Reads or writes a pair, if the region still has this epoch and this process.
    fn at<T>(&self, region: RegionId, epoch: Epoch, work: impl FnOnce() -> Io<T>) -> Result<T, Status> {
        let own = format!("{epoch} {}", self.process);
        let done = self.locked(region, |_, newest| (newest == own).then(work).transpose());
        let done = done.map_err(|error| Status::internal(error.to_string()))?;
        done.ok_or_else(|| Status::failed_precondition("another process leads the region"))
    }

    fn put(&self, key: &str, value: &str) -> Io<()> {
        let (new, path) = (self.path(key).with_extension("new"), self.path(key));
        fs::write(&new, value)?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, path)?;
        File::open(&self.directory)?.sync_all()
    }

    fn path(&self, key: &str) -> PathBuf {
        self.directory.join(key.bytes().map(|byte| format!("{byte:02x}")).collect::<String>())
    }
}

#[async_trait]
impl RegionServer for Store {
    /// Older writers are refused from here on; or this one is, and hears of the newer epoch.
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        let OpenOptions { kind: OpenAs::Leader, epoch } = options else { return Ok(()) };
        let own = format!("{epoch} {}", self.process);
        self.locked(region, |file, newest| {
            let stored = Epoch(newest.split(' ').next().and_then(|epoch| epoch.parse().ok()).unwrap_or(0));
            if stored >= epoch && newest != own {
                return Ok(Err(RegionError::fenced(stored)));
            }
            file.write_all(format!("\n{own}\n").as_bytes())?;
            file.sync_all().map(Ok)
        })?
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(()) // Every put is on the disk before it is acknowledged.
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
    fn takes_ranges(&self) -> bool {
        true // Each put is admitted by its key.
    }
    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: self.directory.display().to_string(), fences: true })
    }
}

struct Service {
    store: Arc<Store>,
    keeper: Arc<RegionAliveKeeper>,
    client: MetaClient,
    router: OnceCell<Router>,
}

impl Service {
    async fn answer(&self, line: &str) -> Result<String, Status> {
        let id = |region: &str| RegionId(region.parse().unwrap_or(0));
        match line.split(' ').collect::<Vec<_>>()[..] {
            // From a client: it goes to whoever leads the region of its key.
            ["put", key, _] | ["get", key] if (1..=120).contains(&key.len()) => {
                let router = self.router.get_or_try_init(|| self.client.keyspace("pairs", LIMIT)).await;
                let router = router.map_err(|why| Status::unavailable(format!("{why}. {}", why.advice())))?;
                let call = async |to: Route| ask(&to.node_addr, &format!("at {} {line}", to.region_id)).await;
                Ok(router.call_idempotent(key.as_bytes(), LIMIT, call).await?)
            }
            // From another process: this one leads the region, or refuses.
            ["at", region, "put", key, value] => {
                let guard = self.keeper.admit(id(region), key.as_bytes(), LIMIT).await?;
                self.store.at(id(region), guard.epoch(), || self.store.put(key, value))?;
                guard.check().map_err(NotWritable::outcome_unknown)?;
                Ok("ok".to_owned())
            }
            ["at", region, "get", key] => {
                let leads = self.keeper.read_guard(id(region)).map_err(NotWritable::refusal)?;
                self.keeper.covers(id(region), key.as_bytes())?;
                let path = self.store.path(key);
                let read = || if path.try_exists()? { fs::read_to_string(&path) } else { Ok(String::new()) };
                self.store.at(id(region), leads.epoch(), read)
            }
            _ => Err(Status::invalid_argument("put KEY VALUE, or get KEY; a key has 1 to 120 bytes")),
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
    let answer = answer.ok_or_else(|| Status::unavailable("it hung up"))?;
    match answer.split_once(": ") {
        Some(("refused", why)) => Err(Status::failed_precondition(why)),
        Some(("error", why)) => Err(Status::unknown(why)),
        _ => Ok(answer),
    }
}

async fn run(arguments: Vec<String>) -> Result<String, Box<dyn std::error::Error>> {
    let (id, addr, metasrv, directory) = match arguments.as_slice() {
        [verb, addr, words @ ..] if verb == "ask" => {
            return ask(addr, &words.join(" ")).await.map_err(|status| status.message().into());
        }
        [id, addr, metasrv, directory] => (id.parse()?, addr, metasrv, PathBuf::from(directory)),
        _ => return Err("type: embed ID ADDR METASRV DIRECTORY, or embed ask ADDR put KEY VALUE".into()),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    fs::create_dir_all(directory.join("epochs"))?;
    let process = datanode::new_incarnation().nonce;
    let store = Arc::new(Store { directory: directory.canonicalize()?, process });
    let client = MetaClient::datanode(metasrv.split(','), id)?;
    let options = HeartbeatTaskOptions::new(client.clone(), addr, store.clone());
    let task = Arc::new(HeartbeatTask::try_new(options)?);
    task.start();
    let service = Arc::new(Service { store, keeper: task.keeper().clone(), client, router: OnceCell::new() });
    let (heartbeats, port) = (task.clone(), addr.clone());
    let serving = tokio::spawn(async move {
        // An open port means "ready for regions", to Kubernetes for example. So metasrv has to answer first.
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
