//! One stream to a datanode, which carries the puts of all writers.

use std::collections::HashMap;
use std::pin::pin;

use futures_util::{TryFutureExt as _, TryStreamExt as _};
use metasrv_proto::admin::key_value_stream_client::KeyValueStreamClient;
use metasrv_proto::admin::{PutOutcome, PutRequest, StreamedPut};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Puts that wait to be sent: more than a world has writers.
const WAITING: usize = 1_024;

/// A put, and who waits for its outcome.
type Asked = (PutRequest, oneshot::Sender<PutOutcome>);

/// It is opened by the first put, and again by the first one after it has ended. It is closed when this is dropped.
pub struct PutStream {
    asked: mpsc::Sender<Asked>,
}

impl PutStream {
    /// Over this connection.
    pub fn new(channel: Channel) -> PutStream {
        let (asked, mut puts) = mpsc::channel(WAITING);
        tokio::spawn(async move {
            while let Some(first) = puts.recv().await {
                carry(channel.clone(), first, &mut puts).await;
            }
        });
        PutStream { asked }
    }

    /// Returns the epoch under which it was written.
    ///
    /// # Errors
    /// Those of a call of its own; `UNAVAILABLE` where no outcome came.
    pub async fn put(&self, put: PutRequest) -> Result<u64, Status> {
        let (answer, outcome) = oneshot::channel();
        // If it is not taken, `answer` is dropped with it.
        let _ = self.asked.send((put, answer)).await;
        let outcome = outcome.await.map_err(|_| Status::unavailable("the stream ended, or is full"))?;
        match Code::from(outcome.code) {
            Code::Ok => Ok(outcome.epoch),
            code => Err(Status::new(code, outcome.message)),
        }
    }
}

/// One stream, from its first put to its end.
async fn carry(channel: Channel, first: Asked, puts: &mut mpsc::Receiver<Asked>) {
    let (sender, sent) = mpsc::channel(WAITING);
    let mut client = KeyValueStreamClient::new(channel);
    let mut outcomes =
        pin!(client.put(ReceiverStream::new(sent)).map_ok(Response::into_inner).try_flatten_stream());
    let (mut waiting, mut next, mut id) = (HashMap::new(), Some(first), 0);
    loop {
        if let Some((put, answer)) = next.take() {
            id += 1;
            if sender.try_send(StreamedPut { id, put: Some(put) }).is_ok() {
                waiting.insert(id, answer);
            }
        }
        tokio::select! {
            biased;
            outcome = outcomes.try_next() => {
                let Ok(Some(outcome)) = outcome else { return };
                if let Some(answer) = waiting.remove(&outcome.id) {
                    // Its writer may have turned to another node.
                    let _ = answer.send(outcome);
                }
            }
            put = puts.recv() => match put {
                None => return,
                put => next = put,
            },
        }
    }
}
