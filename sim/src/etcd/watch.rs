//! The Watch service of the model etcd. It supports one watch per stream, because metasrv never opens more.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::Member;
use super::pb::etcdserverpb::watch_request::RequestUnion;
use super::pb::etcdserverpb::watch_server::Watch;
use super::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use super::txn::header;

/// Number of unread responses that one watch stream buffers. When the buffer is full, the stream waits for
/// its reader.
const UNREAD: usize = 64;

/// The watch of one stream, and the next revision to deliver.
struct Watched {
    created: WatchCreateRequest,
    next: i64,
}

#[tonic::async_trait]
impl Watch for Member {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, answers) = mpsc::channel(UNREAD);
        tokio::spawn(serve(self.clone(), request.into_inner(), sender));
        Ok(Response::new(ReceiverStream::new(answers)))
    }
}

async fn serve(
    member: Member,
    mut asked: Streaming<WatchRequest>,
    sender: mpsc::Sender<Result<WatchResponse, Status>>,
) {
    let mut changes = member.etcd.shared.changed.subscribe();
    let mut watched: Option<Watched> = None;
    loop {
        let message = tokio::select! {
            biased;
            () = sender.closed() => return,
            request = asked.message() => match request {
                Ok(Some(WatchRequest { request_union: Some(asked) })) => {
                    member.asked(asked, &mut watched).await
                }
                Ok(Some(_)) => continue,
                Ok(None) | Err(_) => return,
            },
            changed = changes.changed() => match changed {
                Ok(()) => member.news(&mut watched),
                Err(_) => return,
            },
        };
        for message in message {
            if sender.send(Ok(message)).await.is_err() {
                return;
            }
        }
    }
}

impl Member {
    async fn asked(&self, asked: RequestUnion, watched: &mut Option<Watched>) -> Vec<WatchResponse> {
        // A member that is cut off ignores the request, and sends no error.
        if self.ready().await.is_err() {
            return Vec::new();
        }
        let revision = self.etcd.state().revision();
        match asked {
            RequestUnion::CreateRequest(created) => {
                let next = if created.start_revision > 0 { created.start_revision } else { revision + 1 };
                *watched = Some(Watched { created, next });
                let mut messages = vec![WatchResponse {
                    header: Some(header(&self.etcd.state(), revision)),
                    created: true,
                    ..WatchResponse::default()
                }];
                messages.extend(self.news(watched));
                messages
            }
            RequestUnion::CancelRequest(_) => {
                *watched = None;
                let header = Some(header(&self.etcd.state(), revision));
                vec![WatchResponse { header, canceled: true, ..WatchResponse::default() }]
            }
            // Like etcd 3.5.22 and later, ignore a progress request while the watch starts at a future
            // revision.
            RequestUnion::ProgressRequest(_)
                if watched.as_ref().is_some_and(|watched| watched.created.start_revision > revision) =>
            {
                Vec::new()
            }
            RequestUnion::ProgressRequest(_) => {
                // Deliver the pending events before the progress notification.
                let mut messages = self.news(watched);
                let header = Some(header(&self.etcd.state(), revision));
                messages.push(WatchResponse { header, watch_id: -1, ..WatchResponse::default() });
                messages
            }
        }
    }

    /// Returns the responses for the events that the watch has not delivered yet, or a cancellation if those
    /// were compacted. Returns nothing while this member cannot serve.
    fn news(&self, watched: &mut Option<Watched>) -> Vec<WatchResponse> {
        if !self.serves() {
            return Vec::new();
        }
        let Some(watch) = watched else { return Vec::new() };
        let state = self.etcd.state();
        let revision = state.revision();
        // The events of the compaction revision itself are still available.
        if watch.next < state.compacted() {
            let ended = WatchResponse {
                header: Some(header(&state, revision)),
                canceled: true,
                compact_revision: state.compacted(),
                ..WatchResponse::default()
            };
            *watched = None;
            return vec![ended];
        }
        if watch.next > revision {
            return Vec::new();
        }
        let events = state.events(&watch.created.key, &watch.created.range_end, watch.next);
        watch.next = revision + 1;
        if events.is_empty() {
            return Vec::new();
        }
        vec![WatchResponse { header: Some(header(&state, revision)), events, ..WatchResponse::default() }]
    }
}
