//! The protocol of a playground's control socket: one request and one response per connection, each a line of
//! JSON.
//!
//! The playground process carries out every request itself. Only the parent can restart a child, and only the
//! parent can be sure that a process id has not been reused.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Timeout of a control request. Killing or pausing a process takes at most two seconds; the rest is a
/// margin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of a request or response. The listing of the largest playground takes a few kilobytes.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// Maximum number of concurrent control connections, ample for commands typed by hand. Further connections
/// wait in the socket's backlog.
const MAX_CONNECTIONS: usize = 16;
/// Delay after a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request to a running playground.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Request {
    /// List the processes.
    List,
    /// Start an additional datanode.
    Add,
    /// Kill a process with SIGKILL.
    Kill {
        /// Name of the process, or `leader`.
        name: String,
    },
    /// Restart a process that is not running.
    Start {
        /// Name of the process, or `leader`.
        name: String,
    },
    /// Pause a process with SIGSTOP.
    Pause {
        /// Name of the process, or `leader`.
        name: String,
    },
    /// Resume a paused process.
    Resume {
        /// Name of the process, or `leader`.
        name: String,
    },
}

/// A playground's response to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The list of the playground's processes.
    List(Listing),
    /// The request succeeded. Holds a message for the user.
    Done(String),
    /// The request failed. Holds the reason.
    Refused(String),
}

/// Description of a running playground and its processes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// Process id of the playground itself.
    pub pid: u32,
    /// The gRPC addresses of the replicas.
    pub metasrv: Vec<String>,
    /// Name of the leading replica, if any.
    pub leader: Option<String>,
    /// Directory of the certificates that clients need, if TLS is enabled.
    #[serde(default)]
    pub certificates: Option<PathBuf>,
    /// The processes in startup order: etcd, replicas, datanodes.
    pub processes: Vec<ListedProcess>,
}

/// Description of one process in a [`Listing`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedProcess {
    /// Name of the process, such as `m1`.
    pub name: String,
    /// Kind of the process: `etcd`, `metasrv` or `datanode`.
    pub what: String,
    /// Process id, or `None` if the process is not running.
    pub pid: Option<u32>,
    /// State of the process: `waiting`, `up`, `paused`, `killed` or `ended`.
    pub state: String,
    /// Address on which the process serves gRPC.
    pub grpc: String,
    /// Address on which the process serves HTTP, if any.
    pub http: Option<String>,
    /// Path of the process's log file.
    pub log: PathBuf,
}

impl Listing {
    /// Returns the process that the user calls `name`. Accepts `leader`, `etcd`, `1` and `datanode-1` beside
    /// names such as `m1` and `d1`.
    ///
    /// # Errors
    /// Fails if there is no such process. The message lists the valid names.
    pub fn find(&self, name: &str) -> Result<&ListedProcess, String> {
        let typed = name.trim().to_lowercase();
        let id = typed.trim_start_matches("datanode").trim_start_matches(['-', ' ']).parse::<u16>();
        let meant = match (typed.as_str(), id) {
            ("leader", _) => {
                self.leader.clone().ok_or("there is no leader now. Name a replica, such as m1")?
            }
            ("etcd", _) => "e1".to_owned(),
            (_, Ok(id)) => format!("d{id}"),
            _ => typed,
        };
        self.processes.iter().find(|process| process.name == meant).ok_or_else(|| {
            let names: Vec<&str> = self.processes.iter().map(|process| process.name.as_str()).collect();
            format!("the playground has no process {name:?}. Its processes are {}", names.join(", "))
        })
    }
}

/// A control request together with the channel for its response.
pub struct PendingControlRequest {
    /// The request to carry out.
    pub request: Request,
    /// Channel on which the response is sent.
    pub answer: oneshot::Sender<Answer>,
}

/// Accepts control connections and forwards each request to the playground's main loop. Runs until dropped.
pub async fn serve(listener: UnixListener, playground: mpsc::Sender<PendingControlRequest>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            _ = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    let playground = playground.clone();
                    connections.spawn(async move {
                        // Ignore errors and timeouts: a client that has disconnected needs no response.
                        let _ = tokio::time::timeout(REQUEST_TIMEOUT, handle_connection(stream, playground)).await;
                    });
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

async fn handle_connection(
    stream: UnixStream,
    playground: mpsc::Sender<PendingControlRequest>,
) -> Result<(), String> {
    let mut stream = BufReader::new(stream);
    let answer = match read_line::<Request>(&mut stream).await {
        // A connection without a request is a liveness probe.
        Ok(None) => return Ok(()),
        Ok(Some(request)) => {
            let (sender, receiver) = oneshot::channel();
            let sent = playground.send(PendingControlRequest { request, answer: sender }).await;
            let ending = || Answer::Refused("the playground is shutting down".to_owned());
            match sent {
                Ok(()) => receiver.await.unwrap_or_else(|_| ending()),
                Err(_) => ending(),
            }
        }
        Err(error) => Answer::Refused(format!(
            "the running playground is of another version, and cannot parse the request: {error}"
        )),
    };
    write_line(&mut stream, &answer).await
}

/// Sends a request to the playground in this process. Returns a message that describes the result.
///
/// # Errors
/// Fails if the request is refused or is a `List`, or if the playground is shutting down.
pub async fn send_local(
    playground: &mpsc::Sender<PendingControlRequest>,
    request: Request,
) -> Result<String, String> {
    const ENDING: &str = "the playground is shutting down";
    let (answer, answered) = oneshot::channel();
    playground.send(PendingControlRequest { request, answer }).await.map_err(|_| ENDING)?;
    match answered.await.map_err(|_| ENDING)? {
        Answer::Done(what) => Ok(what),
        Answer::Refused(why) => Err(why),
        Answer::List(_) => Err("list is not an action".to_owned()),
    }
}

/// Sends a request over a playground's control socket and returns the response.
///
/// # Errors
/// Fails if the playground does not respond in time, or if its response cannot be parsed.
pub async fn send_request(socket: &Path, request: &Request) -> Result<Answer, String> {
    let asking = async {
        let stream = UnixStream::connect(socket).await.map_err(|error| error.to_string())?;
        let mut stream = BufReader::new(stream);
        write_line(&mut stream, request).await?;
        read_line(&mut stream).await?.ok_or_else(|| "the connection was closed".to_owned())
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, asking).await {
        Ok(answered) => answered.map_err(|error| format!("the playground did not respond: {error}")),
        Err(_) => Err(format!(
            "the playground did not respond within {} s. If it was suspended with Ctrl-Z, run fg in its terminal",
            REQUEST_TIMEOUT.as_secs()
        )),
    }
}

async fn read_line<T: DeserializeOwned>(stream: &mut BufReader<UnixStream>) -> Result<Option<T>, String> {
    let mut line = String::new();
    stream.take(MAX_LINE_BYTES).read_line(&mut line).await.map_err(|error| error.to_string())?;
    if line.is_empty() {
        return Ok(None);
    }
    serde_json::from_str(&line).map(Some).map_err(|error| error.to_string())
}

async fn write_line<T: Serialize>(stream: &mut BufReader<UnixStream>, value: &T) -> Result<(), String> {
    let mut line = serde_json::to_string(value).map_err(|error| error.to_string())?;
    line.push('\n');
    stream.write_all(line.as_bytes()).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a request and its response pass through the socket, and that empty or malformed requests
    /// do no harm.
    #[tokio::test]
    async fn what_is_asked_is_answered() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("control.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let (sender, mut receiver) = mpsc::channel(1);
        let serving = tokio::spawn(serve(listener, sender));
        let playing = tokio::spawn(async move {
            let PendingControlRequest { request, answer } = receiver.recv().await.unwrap();
            answer.send(Answer::Done(format!("{request:?}"))).unwrap();
            receiver
        });
        drop(UnixStream::connect(&socket).await.unwrap());
        let request = Request::Kill { name: "m1".to_owned() };
        assert_eq!(send_request(&socket, &request).await, Ok(Answer::Done(format!("{request:?}"))));

        let mut visitor = BufReader::new(UnixStream::connect(&socket).await.unwrap());
        visitor.write_all(b"hello\n").await.unwrap();
        let answer: Option<Answer> = read_line(&mut visitor).await.unwrap();
        assert!(matches!(answer, Some(Answer::Refused(_))), "{answer:?}");

        drop(playing.await.unwrap());
        let ending = Answer::Refused("the playground is shutting down".to_owned());
        assert_eq!(send_request(&socket, &Request::List).await, Ok(ending));
        serving.abort();
        let _ = serving.await;
        assert!(send_request(&socket, &Request::List).await.unwrap_err().contains("did not respond"));
    }
}
