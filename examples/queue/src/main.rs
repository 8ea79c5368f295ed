//! An example of the low-level API: a partitioned message queue. Read `examples/embed` first.
//!
//! The queue addresses regions by id instead of by key, and must never repeat a write. It runs under a
//! supervisor, so that the failover after a crash does not wait for leases to expire.

mod partitions;

use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use datanode::prelude::*;
use datanode::{Incarnation, proto::CreateRegionsRequest};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use partitions::Partitions;

const USAGE: &str = "usage:
  queue node METASRV ID ADDR SHARED DATA    all nodes share the directory SHARED; DATA is private to this node
  queue create METASRV COUNT                prints the ids of the new partitions
  queue push METASRV PARTITION MESSAGE      prints the offset; a message is one line of up to 60,000 bytes
  queue read METASRV PARTITION              prints all messages";

const LIMIT: Duration = Duration::from_secs(15);

type Outcome = Result<(), Box<dyn std::error::Error>>;

// One thread: a worker ends with the thread of its supervisor.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Err(error) = run(&Vec::from_iter(arguments.iter().map(String::as_str))).await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("error: {error}");
    error.downcast_ref::<ClientError>().inspect(|error| eprintln!("{}", error.advice()));
    ExitCode::FAILURE
}

async fn run(arguments: &[&str]) -> Outcome {
    let frontend = |metasrv: &str| MetaClient::frontend(metasrv.split(','));
    match *arguments {
        ["node", metasrv, id, _, _, _] => {
            let program = std::env::current_exe()?;
            let command = |Incarnation { epoch, nonce }| {
                let mut worker = Command::new(&program);
                worker.arg("worker").args(&arguments[1..]);
                worker.args([std::process::id().into(), epoch, nonce].map(|number| number.to_string()));
                worker
            };
            datanode::supervise(MetaClient::datanode(metasrv.split(','), id.parse()?)?, command).await?;
        }
        ["worker", metasrv, id, addr, shared, data, parent, epoch, nonce] => {
            datanode::end_with_parent(parent.parse()?)?;
            let (directory, partitions) = (DataDirectory::open(data)?, Partitions::new(shared.as_ref())?);
            let client = MetaClient::datanode(metasrv.split(','), id.parse()?)?;
            let mut options = HeartbeatTaskOptions::new(client, addr, partitions.clone());
            options.incarnation = Some(Incarnation { epoch: epoch.parse()?, nonce: nonce.parse()? });
            options.directory_lock = directory.evidence();
            serve(TcpListener::bind(addr).await?, HeartbeatTask::try_new(options)?, partitions).await?;
        }
        ["create", metasrv, count] => {
            let request = CreateRegionsRequest { count: count.parse()?, ..Default::default() };
            for region in frontend(metasrv)?.admin().create_regions_and_wait(request, LIMIT).await? {
                println!("{}", region.region_id);
            }
        }
        ["push", metasrv, partition, message] if message.len() <= 60_000 && !message.contains('\n') => {
            // `ask` repeats only what was certainly not done, so no message is stored twice.
            let (routes, region) = (frontend(metasrv)?.route_cache(0), RegionId(partition.parse()?));
            println!("{}", routes.ask(region, LIMIT, |to| send(to, "push", message.to_owned())).await?);
        }
        ["read", metasrv, partition] => {
            let (routes, region) = (frontend(metasrv)?.route_cache(0), RegionId(partition.parse()?));
            for offset in 0_u64.. {
                match routes.ask_idempotent(region, LIMIT, |to| send(to, "read", offset.to_string())).await {
                    Err(CallError::Failed(status)) if status.code() == Code::OutOfRange => break,
                    message => println!("{}", message?),
                }
            }
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Serves until SIGTERM, and goes on while its partitions move away.
async fn serve(listener: TcpListener, task: HeartbeatTask, partitions: Arc<Partitions>) -> Outcome {
    let mut terminate = signal(SignalKind::terminate())?;
    task.start();
    let keeper = task.keeper().clone();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (keeper, partitions) = (keeper.clone(), partitions.clone());
            tokio::spawn(async move {
                let status =
                    answer(&mut stream, &keeper, &partitions).await.map_or_else(|status| status, Status::ok);
                stream
                    .write_all(format!("{} {}\n", i32::from(status.code()), status.message()).as_bytes())
                    .await
            });
        }
    });
    tokio::select! {
        _ = terminate.recv() => Ok(task.shutdown(LIMIT).await?),
        _ = serving => Err("the listener stopped accepting connections".into()),
        end = task.ended() => Err(format!("{end:?}").into()),
    }
}

async fn answer(
    stream: &mut TcpStream,
    keeper: &RegionAliveKeeper,
    partitions: &Partitions,
) -> Result<String, Status> {
    let malformed =
        || Status::invalid_argument("expected `push PARTITION MESSAGE` or `read PARTITION OFFSET`");
    let request = line(stream).await?;
    // A node of another installation may have had this address before, and the same partition ids.
    let named = request.strip_prefix("in ").and_then(|rest| rest.split_once(' '));
    named.map_or(Ok(()), |(identity, _)| keeper.check_installation(identity))?;
    let request = named.map_or(request.as_str(), |(_, rest)| rest);
    let [verb, region, rest] = request.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        return Err(malformed());
    };
    let region = RegionId(region.parse().map_err(|_| malformed())?);
    match (verb, rest.parse()) {
        ("push", _) => {
            let guard = keeper.write_guard(region).map_err(NotWritable::refusal)?;
            Ok(partitions.push(guard, rest.to_owned()).await?.to_string())
        }
        ("read", Ok(offset)) => {
            partitions.read(keeper, region, offset).await?.ok_or(Status::out_of_range("the end"))
        }
        _ => Err(malformed()),
    }
}

/// One request. The answer is a gRPC code and a text.
async fn send(to: Route, verb: &str, rest: String) -> Result<String, Status> {
    // Without a connection nothing was sent: that is as good as a refusal.
    let stream = TcpStream::connect(&*to.node_addr).await;
    let mut stream =
        stream.map_err(|error| Status::failed_precondition(format!("{}: {error}", to.node_addr)))?;
    let request = format!("in {} {verb} {} {rest}\n", to.identity(), to.region());
    stream.write_all(request.as_bytes()).await.map_err(|_| broken())?;
    match line(&mut stream).await?.split_once(' ').ok_or_else(broken)? {
        ("0", text) => Ok(text.to_owned()),
        (code, why) => Err(Status::new(Code::from_bytes(code.as_bytes()), why)),
    }
}

async fn line(stream: &mut TcpStream) -> Result<String, Status> {
    let mut line = String::new();
    BufReader::new(stream.take(1 << 16)).read_line(&mut line).await.map_err(|_| broken())?;
    line.strip_suffix('\n').map(str::to_owned).ok_or_else(broken)
}

fn broken() -> Status {
    Status::unavailable("the connection was lost. Read the partition to check whether the message was stored")
}
