//! The bare echo server, and its clients: what gRPC itself costs, of the same parts and with the same settings as metasrv.

use std::path::Path;

use super::node::METHOD;
use super::wire::{Caller, GrpcStream};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::eventually;

/// A server process that sends an empty message for each message.
pub struct EchoServer {
    /// Its process.
    pub process: Process,
    /// Where it listens.
    pub addr: String,
}

impl EchoServer {
    /// Starts it and waits until it listens.
    pub async fn start(directory: &Path) -> EchoServer {
        let addr = format!("127.0.0.1:{}", free_port());
        let program = crate::program("echo");
        let process = Process::start("echo", &program, [&addr], directory);
        eventually(std::time::Duration::from_secs(10), "the echo server listens", async || {
            GrpcStream::connect(&addr).await.map(drop)
        })
        .await;
        EchoServer { process, addr }
    }
}

/// Sends empty messages.
pub struct EchoClient(GrpcStream);

impl EchoClient {
    /// Connects, and opens a stream.
    ///
    /// # Errors
    /// Nobody answers there.
    pub async fn connect(addr: &str) -> Result<EchoClient, String> {
        let mut stream = GrpcStream::connect(addr).await.map_err(|error| format!("echo: {error}"))?;
        stream.call(METHOD);
        let mut client = EchoClient(stream);
        client.call().await?;
        Ok(client)
    }
}

impl Caller for EchoClient {
    async fn call(&mut self) -> Result<(), String> {
        let said = async {
            self.0.send(&[]).await?;
            self.0.next(|message| message.len()).await
        };
        match said.await {
            Ok(Some(0)) => Ok(()),
            other => Err(format!("echo: {other:?} instead of an empty message")),
        }
    }

    async fn rest(&mut self) -> Result<(), String> {
        match self.0.rest().await {
            Ok(()) => Err("echo: something was said, or the stream ended".to_owned()),
            Err(error) => Err(format!("echo: {error}")),
        }
    }

    fn bytes(&self) -> (u64, u64) {
        self.0.bytes
    }
}
