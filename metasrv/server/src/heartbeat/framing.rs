//! Encodes and decodes the gRPC frames of a heartbeat stream.
//!
//! tonic keeps a buffer per direction that grows to the largest message seen. A stream starts with a full
//! region list and then carries small messages for days, so those buffers would take a fifth of the leader's
//! memory. This module keeps no buffer between messages.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::{Stream, StreamExt as _};
use http_body_util::StreamBody;
use hyper::body::{Body as _, Bytes, Frame};
use hyper::header::{CONTENT_TYPE, DATE};
use hyper::{HeaderMap, Response};
use metasrv_base::limits::MAX_MESSAGE_BYTES;
use metasrv_proto::codec::decode;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};
use prost::Message as _;
use prost::bytes::{Buf as _, BufMut as _};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;

/// Length of the gRPC message prefix: a compression flag byte and a four-byte length.
pub const PREFIX_BYTES: usize = 5;

/// Decodes the requests of one heartbeat stream.
pub struct RequestReader {
    body: Body,
    /// The unread rest of the last data frame. Even when empty, it references the connection's read buffer.
    /// The connection therefore allocates a new small buffer, instead of reusing the old one at its largest
    /// size.
    chunk: Bytes,
    /// The bytes of the next message received so far, including the prefix.
    buffer: Vec<u8>,
}

impl RequestReader {
    /// Creates a reader for the requests in `body`.
    pub fn new(body: Body) -> RequestReader {
        RequestReader { body, chunk: Bytes::new(), buffer: Vec::new() }
    }

    /// Returns the next request, or `None` if the peer has closed the stream or disconnected. Cancel safe.
    ///
    /// # Errors
    /// Returns `RESOURCE_EXHAUSTED` for an oversized message, and `INVALID_ARGUMENT` for a malformed one.
    pub fn message(&mut self) -> impl Future<Output = Result<Option<Box<HeartbeatRequest>>, Status>> {
        poll_fn(|context| self.poll(context))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Box<HeartbeatRequest>>, Status>> {
        loop {
            let missing = framed_length(&self.buffer)? - self.buffer.len();
            if missing == 0 {
                let decoded = decode(&std::mem::take(&mut self.buffer)[PREFIX_BYTES..]);
                return Poll::Ready(match decoded {
                    Ok(request) => Ok(Some(Box::new(request))),
                    Err(status) if status.code() == tonic::Code::Internal => Err(malformed(status.message())),
                    Err(too_heavy) => Err(too_heavy),
                });
            }
            if self.chunk.has_remaining() {
                self.buffer.reserve_exact(missing);
                self.buffer.put((&mut self.chunk).take(missing));
                continue;
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => self.chunk = frame.into_data().unwrap_or_default(),
                None if !self.buffer.is_empty() => {
                    return Poll::Ready(Err(malformed("the stream ended in the middle of a message")));
                }
                None | Some(Err(_)) => return Poll::Ready(Ok(None)),
            }
        }
    }
}

/// Returns the length, including the prefix, of the message that starts with `beginning`. Returns the prefix
/// length while the prefix is incomplete.
fn framed_length(beginning: &[u8]) -> Result<usize, Status> {
    let Some([compressed, length @ ..]) = beginning.first_chunk::<PREFIX_BYTES>() else {
        return Ok(PREFIX_BYTES);
    };
    match usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX) {
        _ if *compressed != 0 => {
            Err(malformed("compressed heartbeats are not supported; switch compression off"))
        }
        length if length > MAX_MESSAGE_BYTES => Err(Status::resource_exhausted(format!(
            "message (bytes): at most {MAX_MESSAGE_BYTES} are accepted, not {length}"
        ))),
        length => Ok(PREFIX_BYTES + length),
    }
}

fn malformed(why: &str) -> Status {
    Status::invalid_argument(format!("message: {why}"))
}

/// Encodes `responses` as a gRPC streaming response. The first error becomes the call's status, and the end
/// of the stream becomes `OK`.
pub fn respond(
    responses: impl Stream<Item = Result<HeartbeatResponse, Status>> + Unpin + Send + 'static,
) -> Response<Body> {
    let mut responses = Some(responses);
    let frames = futures_util::stream::poll_fn(move |context| {
        let Some(open) = &mut responses else { return Poll::Ready(None) };
        let next = ready!(open.poll_next_unpin(context)).unwrap_or_else(|| Err(Status::ok("")));
        Poll::Ready(Some(next.and_then(|response| frame(&response)).or_else(|status| {
            responses = None;
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        })))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let date = jiff::Timestamp::now().strftime("%a, %d %b %Y %T GMT").to_string().parse().ok();
    for (name, mut value) in
        [(CONTENT_TYPE, GRPC_CONTENT_TYPE)].into_iter().chain(date.map(|date| (DATE, date)))
    {
        // Sensitive headers are not indexed by HPACK, which saves a table per connection. The date is set
        // here because hyper would otherwise add an indexed one.
        value.set_sensitive(true);
        response.headers_mut().insert(name, value);
    }
    response
}

fn frame(response: &HeartbeatResponse) -> Result<Frame<Bytes>, Status> {
    let length = response.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length.try_into().map_err(|_| Status::resource_exhausted("a response is above 4 GiB"))?);
    response.encode(&mut bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Frame::data(bytes.into()))
}

#[cfg(test)]
mod tests {
    use futures_util::stream::iter;
    use http_body_util::BodyExt as _;
    use metasrv_proto::codec::QuietCodec;
    use tonic::codec::{Codec as _, EncodeBody};
    use tonic::{Code, Streaming};

    use super::*;

    fn tonics() -> QuietCodec<HeartbeatRequest, HeartbeatResponse> {
        QuietCodec::default()
    }

    fn in_pieces(bytes: &[u8], size: usize) -> RequestReader {
        let pieces: Vec<_> =
            bytes.chunks(size).map(|piece| Frame::data(Bytes::copy_from_slice(piece))).collect();
        RequestReader::new(Body::new(StreamBody::new(iter(pieces).map(Ok::<_, Status>))))
    }

    #[tokio::test]
    async fn what_tonic_sends_is_read_in_pieces_of_any_size_and_nothing_is_kept() {
        let sent = [200, 0, 0, 1].map(|regions| HeartbeatRequest {
            region_stats: vec![Default::default(); regions],
            ..Default::default()
        });
        let body = EncodeBody::new_client(tonics().encoder(), iter(sent.clone().map(Ok)), None, None);
        let bytes = body.collect().await.unwrap().to_bytes();
        for size in 1..=bytes.len() {
            let mut requests = in_pieces(&bytes, size);
            for request in &sent {
                assert_eq!(requests.message().await.unwrap().as_deref(), Some(request));
                assert_eq!(requests.buffer.capacity(), 0);
            }
            assert_eq!(requests.message().await.unwrap(), None);
        }
    }

    #[tokio::test]
    async fn a_bad_frame_is_refused() {
        for (bytes, code) in [
            (&[1, 0, 0, 0, 0][..], Code::InvalidArgument),
            (&[0, 0], Code::InvalidArgument),
            (&[0, 0, 0, 0, 9, 8], Code::InvalidArgument),
            (&[0, 0, 0, 0, 1, 255], Code::InvalidArgument),
            (&[0, 255, 255, 255, 255], Code::ResourceExhausted),
        ] {
            assert_eq!(in_pieces(bytes, 3).message().await.unwrap_err().code(), code, "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn tonic_reads_the_responses_and_how_they_end() {
        let response = HeartbeatResponse { heartbeat_wanted: true, ..Default::default() };
        for error in [None, Some("ends: ü")] {
            let last = error.map(|text| Err(Status::aborted(text)));
            let body = respond(iter([Ok(response.clone())].into_iter().chain(last))).into_body();
            let mut read =
                Streaming::new_response(tonics().decoder(), body, hyper::StatusCode::OK, None, None);
            assert_eq!(read.message().await.unwrap().as_ref(), Some(&response));
            assert_eq!(read.message().await.as_ref().map_err(Status::message), error.map_or(Ok(&None), Err));
        }
    }
}
