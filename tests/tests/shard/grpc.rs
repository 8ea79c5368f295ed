//! Forwarding between a real tonic client and server.

use std::sync::atomic::{AtomicI64, Ordering};

use datanode::client::{Identity, request_for};
use datanode::shard::{Error, Node, NodeOptions};
use datanode::testing::TestMetasrv;
use datanode_postgres::Postgres;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::key_value_server::{KeyValue, KeyValueServer};
use metasrv_proto::admin::{GetRequest, GetResponse, PutRequest, PutResponse, ScanRequest, ScanResponse};
use metasrv_tests::ports::free_port;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::ledger::{Ledger, SCHEMA, deposit};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Code, Request, Response, Status};

/// The owner's service. A put's key names the account, and the failure of the first attempt. Its value is the number of the attempt.
struct Owner(Node<Ledger>);

#[tonic::async_trait]
impl KeyValue for Owner {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.0.check_request(&request)?;
        let PutRequest { key, value, .. } = request.into_inner();
        let name = String::from_utf8(key).unwrap();
        let handler = async {
            let failure = if value == [0] { name.split(' ').next() } else { None };
            match failure {
                Some("precondition") => return Err(Status::failed_precondition("the account is closed")),
                Some("unavailable") => return Err(Status::unavailable("the bank is closed")),
                Some("moving") => return Err(Error::Retry("moving".to_owned()).into()),
                _ => {}
            }
            deposit(&self.0, &name, "first").await?;
            assert_ne!(failure, Some("reset"), "planted panic after the commit");
            Ok(Response::new(PutResponse::default()))
        };
        self.0.handle(handler).await
    }

    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Err(Status::unimplemented("get"))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        Err(Status::unimplemented("scan"))
    }
}

/// Forwards a put, and returns its code and the number of attempts. For `refused`, the first attempt goes to a closed port.
/// For `misdirected`, it names another installation.
async fn put(node: &Node<Ledger>, name: &str, is_idempotent: bool) -> (Code, i64) {
    let attempts = AtomicI64::new(0);
    let send = async |route: datanode::Route| {
        let attempt = attempts.fetch_add(1, Ordering::SeqCst);
        let is_refused = name == "refused" && attempt == 0;
        let addr =
            if is_refused { format!("127.0.0.1:{}", free_port()) } else { route.node_addr.to_string() };
        let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy();
        let request = PutRequest { region_id: 0, key: name.into(), value: vec![u8::from(attempt > 0)] };
        if name == "misdirected" && attempt == 0 {
            return KeyValueClient::new(channel).put(request_for(Identity::new(0xbad, 0), request)).await;
        }
        KeyValueClient::new(channel).put(route.request(request)).await
    };
    let reply = if is_idempotent {
        node.forward_idempotent(name, send).await
    } else {
        node.forward(name, send).await
    };
    (reply.map_or_else(|status| status.code(), |_| Code::Ok), attempts.load(Ordering::SeqCst))
}

#[tokio::test]
async fn forwarding_over_grpc_repeats_only_what_is_safe() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let connect = async || Postgres::connect(&database.url(), SCHEMA).await.unwrap();
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = incoming.local_addr().unwrap().to_string();
    let owner = metasrv.node_with(1, &addr, connect().await, NodeOptions::default()).await.unwrap();
    tokio::spawn(Server::builder().serve_with_incoming(KeyValueServer::new(Owner(owner)), incoming));
    metasrv.create_hash_keyspace("accounts", 1).await.unwrap();
    let other = metasrv.node(2, connect().await).await.unwrap();

    for (name, is_idempotent, code, attempts, deposits) in [
        ("precondition", true, Code::FailedPrecondition, 1, 0),
        ("unavailable", true, Code::Unavailable, 1, 0),
        ("moving", false, Code::Ok, 2, 1),
        ("refused", false, Code::Ok, 2, 1),
        ("misdirected", false, Code::Ok, 2, 1),
        ("reset once", false, Code::Unknown, 1, 1),
        ("reset and repeat", true, Code::Ok, 2, 1),
    ] {
        assert_eq!(put(&other, name, is_idempotent).await, (code, attempts), "{name}");
        let stored = database.number(&format!("SELECT count(*) FROM deposits WHERE name = '{name}'")).await;
        assert_eq!(stored, deposits, "{name}");
    }
}
