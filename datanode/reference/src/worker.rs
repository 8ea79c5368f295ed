//! `datanode run --supervised`: a parent process that reports its worker's exit to metasrv
//! ([`datanode::supervise`]), and the worker's flags.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use clap::Args;
use datanode::{Incarnation, Supervisor, end_with_parent};
use metasrv_client::MetaClient;

use super::exit::{EXIT_FAILURE, EXIT_SUPERSEDED, EXIT_USAGE};
use super::options::{Options, Settings};

/// Name of the hidden subcommand that runs the worker.
pub const WORKER_COMMAND: &str = "worker";

/// The flags that the supervisor passes to its worker.
#[derive(Args, Debug)]
pub struct WorkerOptions {
    /// The worker's incarnation: node epoch and nonce
    #[arg(long, value_name = "EPOCH:NONCE", value_parser = parse_incarnation)]
    pub incarnation: Incarnation,
    /// The parent's process id
    #[arg(long, value_name = "PID")]
    parent: u32,
    /// The flags that the supervisor was started with
    #[command(flatten)]
    pub options: Options,
}

fn parse_incarnation(text: &str) -> Result<Incarnation, String> {
    let parsed = text.split_once(':').and_then(|(epoch, nonce)| {
        Some(Incarnation { epoch: epoch.parse().ok()?, nonce: nonce.parse().ok()? })
    });
    parsed.filter(|incarnation| incarnation.nonce != 0).ok_or_else(|| "must be EPOCH:NONCE".to_owned())
}

impl WorkerOptions {
    /// Makes the kernel kill this process when its parent exits. Call this before anything else.
    ///
    /// # Errors
    /// The parent has exited already, or the kernel rejects the request.
    pub fn tie_to_parent(&self) -> Result<(), String> {
        end_with_parent(self.parent).map_err(|error| error.to_string())
    }
}

/// Runs a worker and restarts it until shutdown. `arguments` are the flags of `datanode run`. Returns the
/// worker's last exit code.
///
/// # Errors
/// The metasrv client or the supervisor cannot start.
pub async fn supervise(settings: Settings, arguments: Vec<OsString>) -> Result<u8, String> {
    let client = MetaClient::try_new(settings.client).map_err(|error| error.to_string())?;
    // Do not restart after invalid flags, which would fail again, or after a newer process has taken over the
    // node id.
    let supervisor = Supervisor::new(client)
        .data_directory(settings.data)
        .gives_up_after([i32::from(EXIT_USAGE), i32::from(EXIT_SUPERSEDED)]);
    let ended = supervisor.run(|incarnation| {
        // Run the current executable, even if an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("datanode")
            .arg(WORKER_COMMAND)
            .arg(format!("--incarnation={}:{}", incarnation.epoch, incarnation.nonce))
            .arg(format!("--parent={}", std::process::id()))
            .args(&arguments);
        command
    });
    let status = ended.await.map_err(|error| error.to_string())?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_FAILURE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incarnation_is_handed_over_as_text() {
        assert_eq!(parse_incarnation("5:7"), Ok(Incarnation { epoch: 5, nonce: 7 }));
        for wrong in ["", "5", "5:", ":7", "5:0", "5:x", "5:7:9"] {
            assert!(parse_incarnation(wrong).is_err(), "{wrong}");
        }
    }
}
