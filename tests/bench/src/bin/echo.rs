//! The bare echo server of `make bench`: tonic, the codec and the HTTP/2 settings of metasrv, and an empty response for each
//! request. Its UDP port sends each datagram back.

use std::pin::Pin;

use futures_util::StreamExt as _;
use metasrv_proto::meta::heartbeat_server::{Heartbeat, HeartbeatServer};
use metasrv_proto::meta::{AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, HeartbeatResponse};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

// As metasrv has it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

struct Echo;

type Responses = Pin<Box<dyn futures_util::Stream<Item = Result<HeartbeatResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Heartbeat for Echo {
    type HeartbeatStream = Responses;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let requests = request.into_inner();
        let answers = requests.map(|request| request.map(|_| HeartbeatResponse::default()));
        Ok(Response::new(Box::pin(answers)))
    }

    async fn ask_leader(&self, _: Request<AskLeaderRequest>) -> Result<Response<AskLeaderResponse>, Status> {
        Err(Status::unimplemented("an echo leads nobody"))
    }
}

async fn serve(addr: String) -> Result<(), Box<dyn std::error::Error>> {
    let serve_datagrams = metasrv_server::heartbeat::udp::bind(addr.parse()?)?;
    tokio::spawn(serve_datagrams(Box::new(|bytes, _| bytes.len())));
    let incoming = TcpIncoming::from(TcpListener::bind(addr).await?).with_nodelay(Some(true));
    let server = metasrv_server::server::transport().add_service(HeartbeatServer::new(Echo));
    Ok(server.serve_with_incoming(incoming).await?)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let addr = std::env::args().nth(1).ok_or("which address?")?;
    metasrv::command::run_on_threads(serve(addr))?
}
