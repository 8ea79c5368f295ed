//! A ZooKeeper server of one member, and clients that keep a session alive: what a heartbeat is there, on the raw wire.
//!
//! Each message is a length of four bytes and so many bytes; numbers are big-endian (ZooKeeper's `zookeeper.jute`). A session
//! begins with a connect request; a ping has the transaction id -2 and the operation 11, and its answer the same id.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::wire::Caller;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::eventually;

/// Where Debian's packages put the server and what it needs.
const JARS: &str = "/usr/share/java";

/// The longest session that a server with its usual ticks grants.
const SESSION_MS: i32 = 40_000;
const TICK_MS: i32 = 2_000;

/// A virtual machine starts in a second or two.
const STARTED: Duration = Duration::from_secs(60);

/// An answer that has not come by then never will.
const ANSWER: Duration = Duration::from_secs(30);

/// Transaction id and operation of a ping.
const PING: [i32; 2] = [-2, 11];

/// The server.
pub struct ZooKeeper {
    /// Its process: the virtual machine.
    pub process: Process,
    /// Where it listens.
    pub addr: String,
}

/// Whether there is one on this machine, or what is missing.
pub fn is_installed() -> Result<(), String> {
    let jar = Path::new(JARS).join("zookeeper.jar");
    if !jar.exists() {
        return Err(format!("{} is not there: tools/install-zookeeper.sh installs it", jar.display()));
    }
    match std::process::Command::new("java").arg("-version").output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("java does not run: {}", output.status)),
        Err(error) => Err(format!("java does not run: {error}")),
    }
}

impl ZooKeeper {
    /// Starts it, with its defaults but for limits on sessions and connections, and waits until it serves.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub async fn start(directory: &Path) -> io::Result<ZooKeeper> {
        let directory = directory.join("zookeeper");
        let data = directory.join("data");
        std::fs::create_dir_all(&data)?;
        let port = free_port();
        let lines = [
            format!("dataDir={}", data.display()),
            "clientPortAddress=127.0.0.1".to_owned(),
            format!("clientPort={port}"),
            format!("tickTime={TICK_MS}"),
            "maxClientCnxns=0".to_owned(),
            "admin.enableServer=false".to_owned(),
        ];
        let config = directory.join("zoo.cfg");
        std::fs::write(&config, lines.join("\n"))?;
        let arguments = [
            "-Dzookeeper.admin.enableServer=false".to_owned(),
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn".to_owned(),
            "-cp".to_owned(),
            class_path(Path::new(JARS)),
            "org.apache.zookeeper.server.quorum.QuorumPeerMain".to_owned(),
            config.display().to_string(),
        ];
        let process = Process::start("zookeeper", Path::new("java"), arguments, &directory);
        let addr = format!("127.0.0.1:{port}");
        eventually(STARTED, "ZooKeeper serves", async || SessionClient::connect(&addr).await.map(drop)).await;
        Ok(ZooKeeper { process, addr })
    }
}

/// The server's own archives and those that they use. A manifest beside them would name them too, and not in every release.
fn class_path(jars: &Path) -> String {
    let names = [
        "zookeeper",
        "zookeeper-jute",
        "slf4j-api",
        "slf4j-simple",
        "snappy-java",
        "metrics-core",
        "commons-cli",
    ];
    let others = [
        "commons-io",
        "guava",
        "jackson-core",
        "jackson-databind",
        "jackson-annotations",
        "findbugs-annotations",
    ];
    let present = names.iter().chain(&others).map(|name| jars.join(format!("{name}.jar")));
    let netty = std::fs::read_dir(jars).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_netty =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("netty"));
    let paths: Vec<String> = present
        .filter(|path| path.exists())
        .chain(netty.filter(is_netty))
        .map(|path| path.display().to_string())
        .collect();
    paths.join(":")
}

/// A session.
pub struct SessionClient {
    socket: TcpStream,
    bytes: (u64, u64),
}

impl SessionClient {
    /// Connects and begins a session.
    ///
    /// # Errors
    /// Nobody answers there, or grants none.
    pub async fn connect(addr: &str) -> Result<SessionClient, String> {
        let text = |error: io::Error| format!("ZooKeeper: {error}");
        let socket = TcpStream::connect(addr).await.map_err(text)?;
        socket.set_nodelay(true).map_err(text)?;
        let mut client = SessionClient { socket, bytes: (0, 0) };
        // Version of the protocol, last transaction seen, timeout, session, password of sixteen bytes, read-only.
        let mut request = vec![0; 4 + 8];
        request.extend(SESSION_MS.to_be_bytes());
        request.extend([0; 8]);
        request.extend(16_i32.to_be_bytes());
        request.extend([0; 16 + 1]);
        let answer = client.say(&request).await.map_err(text)?;
        let timeout =
            answer.get(4..8).map_or(0, |bytes| i32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        if timeout != SESSION_MS {
            return Err(format!("ZooKeeper: a session of {timeout} ms instead of {SESSION_MS}"));
        }
        Ok(client)
    }

    async fn say(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut frame = Vec::with_capacity(4 + request.len());
        frame.extend(u32::try_from(request.len()).unwrap_or(0).to_be_bytes());
        frame.extend(request);
        let said = async {
            self.socket.write_all(&frame).await?;
            // The answer to a ping, with its length; that of a connect request is longer.
            let mut answer = Vec::with_capacity(64);
            while answer.len() < 4 || answer.len() < 4 + length(&answer)? {
                if self.socket.read_buf(&mut answer).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
            }
            Ok(answer)
        };
        let mut answer = tokio::time::timeout(ANSWER, said).await.map_err(|_| io::ErrorKind::TimedOut)??;
        self.bytes.0 += u64::try_from(frame.len()).unwrap_or(0);
        self.bytes.1 += u64::try_from(answer.len()).unwrap_or(0);
        Ok(answer.split_off(4))
    }
}

/// The length that an answer begins with.
fn length(answer: &[u8]) -> io::Result<usize> {
    let length = answer.first_chunk::<4>().map_or(0, |length| u32::from_be_bytes(*length));
    match usize::try_from(length) {
        Ok(length) if length < 1 << 20 => Ok(length),
        _ => Err(io::Error::other(format!("an answer of {length} bytes"))),
    }
}

impl Caller for SessionClient {
    async fn call(&mut self) -> Result<(), String> {
        let request: Vec<u8> = PING.iter().flat_map(|number| number.to_be_bytes()).collect();
        let answer = self.say(&request).await.map_err(|error| format!("ZooKeeper: {error}"))?;
        if answer.first_chunk::<4>() != Some(&PING[0].to_be_bytes()) {
            return Err(format!("ZooKeeper: no answer to a ping begins with {answer:?}"));
        }
        Ok(())
    }

    async fn rest(&mut self) -> Result<(), String> {
        // Only a read tells: a socket may be called readable when nothing has come.
        match self.socket.read(&mut [0]).await {
            Ok(_) => Err("ZooKeeper: something was said, or the session ended".to_owned()),
            Err(error) => Err(format!("ZooKeeper: {error}")),
        }
    }

    fn bytes(&self) -> (u64, u64) {
        self.bytes
    }
}
