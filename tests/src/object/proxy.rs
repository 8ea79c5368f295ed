//! A proxy in front of an S3 server that adds a delay to each request, and counts requests.
//!
//! HTTP/1.1 clients send a request only after the previous answer, so a request begins with the first bytes after an answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

const BUFFER_BYTES: usize = 256 << 10;

/// The proxy. It stops on drop.
pub struct Proxy {
    endpoint: String,
    state: Arc<State>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    delay_ms: AtomicU64,
    requests: AtomicU64,
    writes: AtomicU64,
}

impl Proxy {
    /// Starts a proxy to `server`, which is `host:port`.
    pub async fn start(server: String, delay: Duration) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoint = format!("http://{}", listener.local_addr().expect("it is bound"));
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, server.clone(), Arc::clone(&shared)));
            }
        });
        let proxy = Proxy { endpoint, state, task };
        proxy.set_delay(delay);
        proxy
    }

    /// The URL.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Changes the delay of later requests.
    pub fn set_delay(&self, delay: Duration) {
        self.state.delay_ms.store(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// The requests so far.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(Relaxed)
    }

    /// The requests so far other than `GET` and `HEAD`.
    pub fn writes(&self) -> u64 {
        self.state.writes.load(Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(mut client: TcpStream, server: String, state: Arc<State>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let is_answered = AtomicBool::new(true);
    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            if is_answered.swap(false, Relaxed) {
                state.requests.fetch_add(1, Relaxed);
                state.writes.fetch_add(
                    u64::from(!buffer.starts_with(b"GET") && !buffer.starts_with(b"HEAD")),
                    Relaxed,
                );
                if let delay @ 1.. = state.delay_ms.load(Relaxed) {
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                }
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    let answers = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let length @ 1.. = from_server.read(&mut buffer).await? {
            is_answered.store(true, Relaxed);
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = answers => ended,
    }
}
