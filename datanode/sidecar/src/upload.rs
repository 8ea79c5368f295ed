//! [`Upload`]: the body of a client's request, which can be sent again while no more than 2 MiB of it were read.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use datanode::internal::body::{Pipe, Reading, Source};
use tokio::time::{Instant, sleep_until, timeout};

use crate::refusal::Refusal;

pub(crate) enum Upload {
    Small(Bytes),
    /// A larger body that is in memory as a whole.
    Whole(Pipe),
    /// The client may still be sending, or the body has trailers.
    Streamed(Pipe),
}

impl Upload {
    /// With `reads_ahead`, reads a body that may be small. `silence` limits the wait for each chunk.
    pub async fn new(mut source: Source, reads_ahead: bool, silence: Duration) -> Result<Upload, Refusal> {
        while reads_ahead && source.can_read_ahead() {
            timeout(silence, source.read_ahead()).await.map_err(|_| {
                Refusal::new(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time")
            })?;
        }
        if let Some(error) = source.error() {
            return Err(Refusal::new(
                StatusCode::BAD_REQUEST,
                format!("the request body is broken: {error}"),
            ));
        }
        Ok(match source.take_small() {
            Some(bytes) => Upload::Small(bytes),
            None if source.is_whole() => Upload::Whole(source.share()),
            None => Upload::Streamed(source.share()),
        })
    }

    /// Returns the body, if it is streamed.
    pub fn pipe(&self) -> Option<&Pipe> {
        if let Upload::Streamed(pipe) = self { Some(pipe) } else { None }
    }

    /// Returns the body for one attempt, and ends that of the previous attempt. Returns `None` if too much was read.
    pub fn body(&self, reading: impl FnOnce() -> Reading) -> Option<Body> {
        match self {
            Upload::Small(bytes) => Some(Body::from(bytes.clone())),
            Upload::Whole(pipe) => pipe.read_again(Reading::default()),
            Upload::Streamed(pipe) => pipe.read_again(reading()),
        }
    }

    /// Returns the number of bytes that are kept for another attempt, or `None` if there can be none.
    pub fn kept_bytes(&self) -> Option<usize> {
        match self {
            Upload::Small(bytes) => Some(bytes.len()),
            Upload::Whole(pipe) | Upload::Streamed(pipe) => pipe.kept_bytes(),
        }
    }

    /// Returns whether the client has sent the whole body.
    pub fn has_ended(&self) -> bool {
        self.pipe().is_none_or(Pipe::has_ended)
    }

    /// Returns whether the client has broken the body off, or has let a reader wait for `limit`.
    pub fn is_abandoned(&self, limit: Duration) -> bool {
        self.pipe().is_some_and(|pipe| {
            let (last_chunk_at, awaits_client) = pipe.progress();
            pipe.is_broken() || (awaits_client && last_chunk_at.elapsed() >= limit)
        })
    }

    /// Resolves when no chunk of a streamed body has passed for `limit`.
    pub async fn silence(&self, limit: Duration) {
        let Some(pipe) = self.pipe() else { return std::future::pending().await };
        let deadline = || pipe.progress().0 + limit;
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::to_bytes;
    use axum::http::Version;
    use futures_util::{StreamExt as _, stream};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    async fn streamed(body: Body) -> Upload {
        Upload::new(Source::new(body, Version::HTTP_11), false, LIMIT).await.ok().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_silence_ends_a_slow_upload() {
        let slowly = |_| async {
            tokio::time::sleep(LIMIT / 2).await;
            Ok::<_, String>("x")
        };
        let body = Body::from_stream(stream::iter(0..10).then(slowly).chain(stream::pending()));
        let (upload, began) = (streamed(body).await, Instant::now());
        tokio::spawn(to_bytes(upload.body(Reading::default).unwrap(), usize::MAX));
        upload.silence(LIMIT).await;
        assert_eq!(began.elapsed(), LIMIT * 6);
        assert!(upload.is_abandoned(LIMIT));
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_the_application_does_not_read_is_not_abandoned() {
        let upload = streamed(Body::from_stream(stream::iter([Ok("x"), Err("reset")]))).await;
        let mut body = upload.body(Reading::default).unwrap().into_data_stream();
        body.next().await.unwrap().unwrap();
        upload.silence(LIMIT).await;
        assert!(!upload.is_abandoned(LIMIT));
        assert!(body.next().await.unwrap().is_err());
        assert!(upload.is_abandoned(LIMIT));
    }
}
