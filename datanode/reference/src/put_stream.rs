//! The gRPC service `KeyValueStream`: many puts on one call. A call for each put costs about as much as writing it.

use std::sync::Arc;

use datanode::Epoch;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_proto::admin::key_value_stream_server::KeyValueStream;
use metasrv_proto::admin::{PutOutcome, StreamedPut};
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status, Streaming};

use super::port::told;
use super::service::KeyValueService;

/// Puts of one stream that are under way at the same time, and as many outcomes that wait for the client. Further puts are not read.
const UNDER_WAY: usize = 64;

/// See the module.
pub struct PutStreams {
    service: Arc<KeyValueService>,
    closed: watch::Receiver<bool>,
}

impl PutStreams {
    /// Over this service. Once `closed` is true, each stream answers the puts that are under way, and ends.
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
        let service = Arc::clone(&self.service);
        let puts = request.into_inner().take_until(told(self.closed.clone()));
        let (sender, mut outcomes) = mpsc::channel(UNDER_WAY);
        // A task of its own. The response is polled only while the client reads: a put that stood still in it would keep its region's turn.
        tokio::spawn(async move {
            let answer = async |put| {
                let sent = sender.send(Ok(outcome(&service, put).await)).await;
                sent.map_err(|_| Status::cancelled("the client has gone"))
            };
            if let Err(status) = puts.try_for_each_concurrent(UNDER_WAY, answer).await {
                // Nobody may be left to tell.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(stream::poll_fn(move |context| outcomes.poll_recv(context)).boxed()))
    }
}

async fn outcome(service: &KeyValueService, StreamedPut { id, put }: StreamedPut) -> PutOutcome {
    match service.write(put.unwrap_or_default()).await {
        Ok(Epoch(epoch)) => PutOutcome { id, epoch, ..PutOutcome::default() },
        Err(status) => {
            PutOutcome { id, code: status.code().into(), message: status.message().to_owned(), epoch: 0 }
        }
    }
}
