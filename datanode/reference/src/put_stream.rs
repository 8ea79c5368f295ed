//! The gRPC service `KeyValueStream`, which carries many puts on one call. A separate call costs about as
//! much as the write itself.

use std::future::ready;
use std::sync::Arc;

use datanode::Epoch;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_proto::admin::key_value_stream_server::KeyValueStream;
use metasrv_proto::admin::{PutOutcome, StreamedPut};
use metasrv_tls::incoming::Peer;
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status, Streaming};

use super::access::peer;
use super::port::wait_for_shutdown;
use super::service::KeyValueService;

/// Maximum number of concurrent puts per stream, and of outcomes buffered for the client. At this limit, the
/// stream stops reading.
const MAX_IN_FLIGHT_PUTS: usize = 64;

/// Implements the `KeyValueStream` service on top of [`KeyValueService`].
pub struct PutStreams {
    service: Arc<KeyValueService>,
    closed: watch::Receiver<bool>,
}

impl PutStreams {
    /// Creates the streaming service. Once `closed` is true, each stream finishes its in-flight puts and
    /// ends.
    pub fn new(service: Arc<KeyValueService>, closed: watch::Receiver<bool>) -> PutStreams {
        PutStreams { service, closed }
    }
}

#[tonic::async_trait]
impl KeyValueStream for PutStreams {
    type PutStream = BoxStream<'static, Result<PutOutcome, Status>>;

    async fn put(
        &self,
        request: Request<Streaming<StreamedPut>>,
    ) -> Result<Response<Self::PutStream>, Status> {
        let (service, peer) = (Arc::clone(&self.service), peer(&request));
        service.check_request(&request)?;
        service.access().require_any(&peer)?;
        let (metadata, extensions, puts) = request.into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        let puts = puts.take_until(wait_for_shutdown(self.closed.clone()));
        let (sender, mut outcomes) = mpsc::channel(MAX_IN_FLIGHT_PUTS);
        // Run the puts in a separate task. The response stream is polled only while the client reads, and a
        // put stalled there would keep its region's write lock.
        tokio::spawn(async move {
            let answer = async |put| {
                let sent = sender.send(Ok(outcome(&service, &peer, put).await)).await;
                sent.map_err(|_| Status::cancelled("the client closed the stream"))
            };
            // A restore can give this datanode another lineage. The stream then finishes its in-flight puts, and ends.
            let puts = puts.try_take_while(|_| ready(Ok(service.check_request(&head).is_ok())));
            let ended = puts.try_for_each_concurrent(MAX_IN_FLIGHT_PUTS, answer).await;
            if let Err(status) = ended.and_then(|()| service.check_request(&head)) {
                // The send fails if the client has disconnected.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(stream::poll_fn(move |context| outcomes.poll_recv(context)).boxed()))
    }
}

async fn outcome(service: &KeyValueService, peer: &Peer, StreamedPut { id, put }: StreamedPut) -> PutOutcome {
    match service.write(peer, put.unwrap_or_default()).await {
        Ok(Epoch(epoch)) => PutOutcome { id, epoch, ..PutOutcome::default() },
        Err(status) => {
            PutOutcome { id, code: status.code().into(), message: status.message().to_owned(), epoch: 0 }
        }
    }
}
