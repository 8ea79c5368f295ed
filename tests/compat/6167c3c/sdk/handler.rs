//! A replica with its own heartbeat handlers, and a datanode that sends them values.

use std::process::ExitCode;
use std::sync::Arc;

use datanode::prelude::*;
use metasrv::embed::{HandlerError, Heartbeat, HeartbeatRequest, Role, Server};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;

/// The variable that makes this program the replica.
const IS_REPLICA: &str = "COMPAT_IS_REPLICA";

struct NoData;

#[async_trait]
impl RegionServer for NoData {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
}

fn check_depth(heartbeat: &Heartbeat) -> Result<(), HandlerError> {
    if let Some(value) = heartbeat.extension("queue-depth") {
        let _: u64 = str::from_utf8(value)?.parse()?;
    }
    Ok(())
}

fn replica() -> ExitCode {
    let server = Server::new().with_handler("CheckDepth", check_depth).with_handler("Print", |heartbeat| {
        let request: &HeartbeatRequest = heartbeat.request();
        if heartbeat.role() != Role::Datanode || heartbeat.term() == 0 || request.peer.is_none() {
            return Err("this is no heartbeat of a datanode".into());
        }
        let [depth, rack] = ["queue-depth", "rack"].map(|name| {
            heartbeat.extension(name).map_or("none".to_owned(), |it| it.escape_ascii().to_string())
        });
        let (cluster, node) = (heartbeat.cluster_id(), heartbeat.node_id());
        println!("node {cluster}/{node} has depth {depth} and rack {rack}.");
        Ok(())
    });
    server.run()
}

/// Goal: handlers run in their order and receive the latest values, and an error ends only one stream. Method: the test starts its own
/// program with the argument `serve`. The test harness takes that word for a filter, which only this test's name may match.
/// `Server::run` then takes it for the command.
#[test]
fn a_server_passes_extensions_to_its_handlers() -> ExitCode {
    if std::env::var_os(IS_REPLICA).is_some() {
        return replica();
    }
    tokio::runtime::Runtime::new().unwrap().block_on(send_extensions());
    ExitCode::SUCCESS
}

async fn send_extensions() {
    let directory = tempfile::tempdir().unwrap();
    let [grpc, http, own] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let variables = [
        (IS_REPLICA, "1"),
        ("RUST_TEST_NOCAPTURE", "1"),
        ("METASRV_EMBEDDED", "store"),
        ("METASRV_GRPC_ADDR", &grpc),
        ("METASRV_HTTP_ADDR", &http),
        ("METASRV_HEARTBEAT_INTERVAL", "200ms"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let program = std::env::current_exe().unwrap();
    let replica = Process::start_with(None, &variables, "replica", &program, ["serve"], directory.path());

    let client = MetaClient::datanode([grpc.as_str()], 7).unwrap();
    let task = HeartbeatTask::try_new(HeartbeatTaskOptions::new(client, &own, Arc::new(NoData))).unwrap();
    task.set_extensions([("queue-depth", b"3".to_vec()), ("rack", vec![b'r', 0xff])]).unwrap();
    task.start();
    replica.wait_for_log(r"node 0/7 has depth 3 and rack r\xff.").await;

    task.set_extensions([("queue-depth", "many")]).unwrap();
    replica.wait_for_log("invalid digit").await;

    // The released limits are 64 values, and 1 MiB with their names.
    let filler = (1..64).map(|index| (format!("filler-{index}"), String::new()));
    task.set_extensions(filler.chain([("queue-depth".to_owned(), "4".to_owned())])).unwrap();
    replica.wait_for_log("node 0/7 has depth 4 and rack none.").await;
    task.set_extensions([("queue-depth", b"5".to_vec()), ("x", vec![0; (1 << 20) - 13])]).unwrap();
    let log = replica.wait_for_log("node 0/7 has depth 5 and rack none.").await;
    assert!(log.contains("CheckDepth") && !log.contains("has depth many"), "{log}");
}
