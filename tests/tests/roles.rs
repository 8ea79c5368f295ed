//! What each kind of certificate may do, on the ports of a replica and of the reference datanode.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::key_value_stream_client::KeyValueStreamClient;
use metasrv_proto::admin::{
    AcceptLossRequest, CertifyCrashRequest, CertifyEndRequest, ConfirmRestoreRequest, DeleteRequest,
    DrainNodeRequest, FencingRequest, GetRequest, LeaveRequest, OfferStorageRequest, PutRequest,
    RebalanceRequest, RecoverRequest, ReportStartFailureRequest, ScanRequest, StreamedPut,
};
use metasrv_tests::binaries::binary;
use metasrv_tests::http::Client;
use metasrv_tests::metactl::run;
use metasrv_tests::node::Identity;
use metasrv_tests::ports::free_port;
use metasrv_tests::secured::{Secured, channel};
use metasrv_tests::sidecar::Apps;
use metasrv_tests::wait::eventually;
use metasrv_tls::ClientTls;
use prost::Message;
use tonic::transport::Channel;
use tonic::{Code, Request};

const SOON: Duration = Duration::from_secs(30);

/// The certificates under test, with their identities.
const ROLES: [(&str, &[&str]); 10] = [
    ("viewer", &["viewer"]),
    ("viewer+frontend", &["viewer", "frontend"]),
    ("nobody", &[]),
    ("malformed", &["datanode/1", "operator/", "prometheus"]),
    ("sidecar", &["sidecar/0/jobs"]),
    ("frontend", &["frontend"]),
    ("node", &["datanode/0/1"]),
    ("peer", &["replica"]),
    ("ada", &["operator/ada"]),
    ("root", &["admin"]),
];

const EVERYONE: &str = "viewer viewer+frontend nobody malformed sidecar frontend node peer ada root";
const READERS: &str = "viewer viewer+frontend ada root";
const OPERATORS: &str = "ada root";

/// Who may make each call. A method with `?` gets a request that only inspects, and all others one that would change
/// something if it can. The methods of `KeyValue` and `KeyValueStream` are on the datanode's port.
const CALLS: [(&str, &str); 11] = [
    (EVERYONE, "Heartbeat/AskLeader Routes/Watch Keyspaces/List Keyspaces/Locate KeyValue/Status"),
    (
        READERS,
        "Admin/GetStatus Admin/ListMembers Admin/ListNodes Admin/ListRegions Inspection/InspectReplica Inspection/ReadLog \
         Keyspaces/Advise Operations/CheckStore Operations/ExplainRegion Operations/GetBalance Operations/GetFailover \
         Operations/AssessKeyspace \
         Operations/InspectStore Operations/ListEvents Operations/ListProcedures Operations/AcceptLoss? \
         Operations/ConfirmRestore? Operations/DrainNode? Operations/Fencing? Operations/Rebalance? Operations/Recover?",
    ),
    (
        "viewer viewer+frontend peer ada root",
        "Overview/Watch Overview/FindRegions Overview/ListBusiestRegions Overview/ListHotRegions Overview/ReadNodeRecords",
    ),
    ("viewer+frontend frontend node ada root", "KeyValue/Put KeyValue/Delete KeyValue/Get KeyValue/Scan"),
    // Each put on the stream is checked again.
    ("viewer+frontend sidecar frontend node ada root", "KeyValueStream/Put"),
    ("node ada root", "Operations/RecordBackup"),
    ("node", "Heartbeat/Heartbeat Supervisor/CertifyEnd Supervisor/CertifyCrash Supervisor/OfferStorage"),
    ("node", "Supervisor/ReportStartFailure"),
    ("node peer", "Supervisor/Leave"),
    (
        OPERATORS,
        "Admin/CreateRegions Inspection/SetLogFilter Keyspaces/Create Keyspaces/Drop Keyspaces/Split Keyspaces/Merge \
         Keyspaces/Configure Operations/MigrateRegion Operations/DropRegion Operations/AcceptLoss Operations/CordonNode \
         Operations/DrainNode Operations/DecommissionNode Operations/AnnounceRestart Operations/SetFailover \
         Operations/SetMaintenance Operations/Rebalance Operations/SetBalance Operations/UnpinRegions \
         Operations/RetryRegions Operations/SetFollowers Operations/CancelProcedure Operations/Fencing \
         Operations/ConfirmRestore Operations/Recover Admin/TransferLeadership",
    ),
    ("peer", "Replica/Suspects Replica/Yield"),
];

/// Writes the certificate `name` with these identities.
pub fn issue(secured: &Secured, name: &str, identities: &[&str]) {
    let uris: Vec<String> = identities.iter().map(|it| format!("spiffe://x/metasrv/{it}")).collect();
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3_600));
    crate::tls::sign(secured, name, &uris, now - hour..now + 1_000 * hour);
}

/// Returns the path of every method in the schema, by its service and name.
fn paths() -> BTreeMap<String, String> {
    // A test of the protocol's crate keeps this file equal to the schema.
    let file = metasrv_tests::manifests::tools::top().join("proto/golden/descriptor.txt");
    let path = |line: &str| match line.split(' ').collect::<Vec<_>>().as_slice() {
        [service, "rpc", method, ..] => {
            Some((format!("{}/{method}", service.rsplit('.').next()?), format!("/{service}/{method}")))
        }
        _ => None,
    };
    std::fs::read_to_string(file).unwrap().lines().filter_map(path).collect()
}

/// Sends one message, and returns whether the server denies it. Any other outcome means that it was admitted.
async fn is_denied(channel: Channel, path: &str, message: impl Message + 'static) -> bool {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<_, ()>::default();
    let result = match grpc.server_streaming(Request::new(message), path.parse().unwrap(), codec).await {
        Ok(response) => response.into_inner().message().await.map(drop),
        Err(status) => Err(status),
    };
    let Err(status) = result else { return false };
    assert!(
        status.code() != Code::Unimplemented && std::error::Error::source(&status).is_none(),
        "{path}: {status:?}"
    );
    status.code() == Code::PermissionDenied
}

async fn is_call_denied(channel: Channel, path: &str, call: &str) -> bool {
    let (node_id, dry_run) = (1, true);
    macro_rules! send {
        ($name:ident $($field:tt)*) => {
            is_denied(channel, path, $name { $($field)*, ..Default::default() }).await
        };
    }
    match call {
        "Heartbeat/Heartbeat" => is_denied(channel, path, Identity::datanode(node_id).request()).await,
        "Supervisor/CertifyEnd" => send!(CertifyEndRequest node_id),
        "Supervisor/CertifyCrash" => {
            send!(CertifyCrashRequest end: Some(CertifyEndRequest { node_id, ..Default::default() }))
        }
        "Supervisor/OfferStorage" => send!(OfferStorageRequest node_id),
        "Supervisor/ReportStartFailure" => send!(ReportStartFailureRequest node_id),
        "Supervisor/Leave" => send!(LeaveRequest node_id),
        "Operations/Fencing" => send!(FencingRequest release_storage: "none".to_owned()),
        "Operations/AcceptLoss?" => send!(AcceptLossRequest dry_run),
        "Operations/ConfirmRestore?" => send!(ConfirmRestoreRequest dry_run),
        "Operations/DrainNode?" => send!(DrainNodeRequest dry_run),
        "Operations/Rebalance?" => send!(RebalanceRequest dry_run),
        "Operations/Recover?" => send!(RecoverRequest dry_run),
        _ => is_denied(channel, path, ()).await,
    }
}

#[test]
fn every_method_of_the_schema_has_its_roles_listed() {
    let listed =
        CALLS.iter().flat_map(|(_, calls)| calls.split_whitespace()).filter(|call| !call.ends_with('?'));
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), paths().into_keys().collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_may_make_exactly_its_calls() {
    let (secured, port, paths) = (Secured::start(1, 0).await, free_port(), paths());
    let _datanode = secured.datanode_at(2, "datanode-2", port, &[]);
    secured.connected(1).await;
    let channels = ROLES.map(|(role, identities)| {
        issue(&secured, role, identities);
        let tls = ClientTls::new(secured.files(role)).unwrap();
        (role, [secured.replicas[0].grpc, port].map(|port| channel(port, Some(tls.clone()))))
    });
    let mut wrong = Vec::new();
    for (allowed, calls) in CALLS {
        for call in calls.split_whitespace() {
            for (role, channels) in &channels {
                let channel = channels[usize::from(call.starts_with("KeyValue"))].clone();
                let is_denied = is_call_denied(channel, &paths[call.trim_end_matches('?')], call).await;
                if is_denied == allowed.split(' ').any(|it| it == *role) {
                    wrong.push(format!("{call} by {role}: denied is {is_denied}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_runs_the_commands_that_inspect_and_reaches_no_data() {
    let (secured, http) = (Secured::start(1, 0).await, format!("127.0.0.1:{}", free_port()));
    let _datanodes = [
        secured.datanode_at(1, "datanode-1", free_port(), &[&format!("--http-addr={http}")]),
        secured.datanode(2, "datanode-2"),
    ];
    secured.connected(2).await;
    issue(&secured, "viewer", &["viewer"]);
    let created =
        secured.metactl("admin", "keyspace create users --hash --regions 2 --wait --timeout 25s").await;
    assert_eq!(created.code, 0, "{created:?}");
    let datanode = async |role: &str, line: &str| {
        let (files, mut command) = (secured.files(role), tokio::process::Command::new(binary("datanode")));
        let own = files.own.unwrap();
        command.args(line.split(' ')).args(["--keyspace", "users", "--metasrv", &secured.addrs()]);
        command
            .arg("--tls-ca")
            .arg(files.ca)
            .arg("--tls-certificate")
            .arg(own.certificate)
            .arg("--tls-key")
            .arg(own.key);
        run(command).await
    };
    assert_eq!(datanode("frontend", "put ada 1815").await.code, 0);
    for line in ["get ada", "scan", "put ada 0", "delete ada"] {
        datanode("viewer", line).await.fails(1, &["a viewer's certificate may not read or change data"]);
    }
    assert_eq!(datanode("frontend", "get ada").await.data, "1815\n");

    let bundle = format!("debug bundle --directory {}", secured.directory().join("incident").display());
    let inspecting = "status; top --once; doctor; member list; leader show; node list; node show 1; region list; \
        region show 1; keyspace list; keyspace show users; keyspace locate users ada; keyspace advise users; route list; \
        failover show; fencing show; balance show; procedure list; events; history region 1; why region 1; plan drain 1; \
        fsck; logs; wait --for healthy; rebalance --dry-run; snapshot confirm --dry-run";
    for line in inspecting.split("; ").chain([bundle.as_str()]) {
        let ran = secured.metactl("viewer", line).await;
        assert!(ran.code == 0 && !format!("{ran:?}").contains("requires the identity"), "{line}: {ran:?}");
    }
    for line in
        ["node drain 1", "rebalance", "fencing release s", "log-level debug", "keyspace drop users --yes"]
    {
        let ran = secured.metactl("viewer", line).await;
        assert!(ran.code != 0 && ran.said.contains("requires the identity admin"), "{line}: {ran:?}");
    }
    assert_eq!(secured.page(0, Some("viewer"), "/metrics").await.unwrap().status, 200);
    let tls = ClientTls::with_protocol(secured.files("viewer"), b"http/1.1").unwrap();
    assert_eq!(Client::new(&http).with_tls(tls).request("GET", "/metrics", "").await.unwrap().status, 200);
}

/// Makes each call for data on one region, and returns their codes. A read may be served by a follower.
async fn data_calls(channel: Channel, region_id: u64) -> [Code; 5] {
    fn code<T>(result: Result<T, tonic::Status>) -> Code {
        result.map_or_else(|status| status.code(), |_| Code::Ok)
    }
    let (mut client, key, max_age_ms) =
        (KeyValueClient::new(channel.clone()), || b"k".to_vec(), Some(60_000));
    let put = PutRequest { region_id, key: key(), value: key() };
    let puts = tokio_stream::iter([StreamedPut { id: 1, put: Some(put.clone()) }]);
    let streamed = match KeyValueStreamClient::new(channel).put(puts).await {
        Ok(outcomes) => outcomes.into_inner().message().await.unwrap().unwrap().code.into(),
        Err(status) => status.code(),
    };
    [
        code(client.get(GetRequest { region_id, key: key(), max_age_ms }).await),
        code(client.scan(ScanRequest { region_id, limit: 1, max_age_ms, ..Default::default() }).await),
        code(client.put(put).await),
        code(client.delete(DeleteRequest { region_id, key: key() }).await),
        streamed,
    ]
}

/// Sends every call by region id to the writer and the follower of two keyspaces, and to a region without a keyspace.
#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_reaches_only_its_keyspace_in_the_key_value_store() {
    let (secured, ports) = (Secured::start(1, 0).await, [free_port(), free_port()]);
    let _datanodes = [
        secured.datanode_at(1, "datanode-1", ports[0], &[]),
        secured.datanode_at(2, "datanode-2", ports[1], &[]),
    ];
    secured.connected(2).await;
    let connect = |role: &str| ports.map(|port| channel(port, ClientTls::new(secured.files(role)).ok()));
    for (role, identity) in [("own", "sidecar/0/own"), ("elsewhere", "sidecar/1/own")] {
        issue(&secured, role, &[identity]);
    }
    let (frontend, sidecar, elsewhere) = (connect("frontend"), connect("own"), connect("elsewhere"));
    // The datanodes know the first keyspace's name before the second exists.
    for (region, create, is_own) in [
        (1, "keyspace create other --hash --regions 1", false),
        (2, "keyspace create own --hash --regions 1", true),
        (3, "region create --count 1", false),
    ] {
        secured.command(&format!("{create} --followers 1 --wait --timeout 25s")).await.unwrap();
        for node in 0..2 {
            let served = eventually(SOON, "the writer or the follower serves reads", async || {
                let codes = data_calls(frontend[node].clone(), region).await;
                if codes[..2] == [Code::Ok; 2] { Ok(codes) } else { Err(format!("{codes:?}")) }
            });
            let (served, denied) = (served.await, [Code::PermissionDenied; 5]);
            let found = data_calls(sidecar[node].clone(), region).await;
            assert_eq!(found, if is_own { served } else { denied }, "{create}, datanode {}", node + 1);
            assert_eq!(data_calls(elsewhere[node].clone(), region).await, denied, "{create}");
        }
    }
}

/// Sends a request with each certificate to a sidecar. `/metrics` is a path of the application there, so it is not exempt.
#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_serves_only_certificates_that_cover_its_keyspace() {
    let secured = Secured::start(1, 0).await;
    let mut apps = Apps::new(secured.directory(), &secured.enrol_sidecars("jobs"));
    let sidecar = apps.start("--regions 1 --route /keys/{key}").await;
    secured.command("wait --for healthy --keyspace jobs --timeout 25s").await.unwrap();
    for (role, identities) in ROLES.into_iter().chain([("rooms", &["sidecar/0/rooms"][..])]) {
        issue(&secured, role, identities);
        let tls = ClientTls::with_protocol(secured.files(role), b"http/1.1").unwrap();
        let client =
            Client::new(&sidecar.addr).with_tls(tls.expecting(&metasrv_tls::Identity::sidecar_host("jobs")));
        let is_allowed = "viewer+frontend sidecar frontend node ada root".split(' ').any(|it| it == role);
        for path in ["/keys/a", "/metrics"] {
            let reply = client.request("GET", path, "").await.unwrap();
            assert_eq!(reply.status != 403, is_allowed, "{role} {path}: {reply}");
        }
    }
}
