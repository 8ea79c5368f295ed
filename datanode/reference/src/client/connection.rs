//! The connection of a command to metasrv, and the `metactl` commands that its errors offer.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_client::{
    ClientError, ConnectionFault, MetaClient, MetaClientConfig, Role, Router, parse_address,
};
use metasrv_core::keyspace;
use metasrv_settings::shell::{flag, quote, quote_path};
use metasrv_settings::{address, value};

use super::usage_error;
use crate::exit::{CommandFailure, EXIT_NOT_FOUND};
use crate::flags::{ClientFlags, LOCAL_REPLICA, METASRV_PORT, Reader, TLS_FILE_SETTINGS};
use crate::tls::DatanodeTls;

/// Time limit of a query that only adds detail to an error message.
const DETAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without a result after which the replicas are probed for a misconfiguration.
const PROBE_DELAY: Duration = Duration::from_millis(300);

/// Maximum number of keyspaces that an error message lists.
const MAX_LISTED_KEYSPACES: usize = 20;

/// A client of metasrv for one command.
pub struct Connection {
    /// The client, in the role of a frontend.
    pub client: MetaClient,
    /// Whether a flag, a variable or a bundle has named the replicas.
    #[cfg_attr(not(feature = "object"), expect(dead_code, reason = "only a backup asks"))]
    pub is_configured: bool,
    /// The flags that point `metactl` at the same replicas, each after a space.
    metactl_flags: String,
}

impl Connection {
    /// Creates a client from flags and `DATANODE_` variables. If those name no replica, the variables of
    /// `metactl` apply. A bundle supplies what is still missing.
    pub fn new(flags: &ClientFlags) -> Result<Connection, CommandFailure> {
        let named = flags.bundle.as_deref();
        let variables =
            std::env::vars_os().filter(|(name, _)| named.is_none() || name == "DATANODE_CLUSTER_ID");
        let mut reader = Reader::new(&flags.settings.0, variables);
        let given = |name: &str| Some(format!(" {}", flag(name, &reader.text(name)?)));
        let mut metactl_flags: String =
            ["metasrv", "installation"].into_iter().chain(TLS_FILE_SETTINGS).filter_map(given).collect();
        metactl_flags.extend(named.map(|path| format!(" --bundle {}", quote_path(path))));
        reader.fall_back_to_bundle(named);
        let replicas =
            reader.get("metasrv", |text| address::each_to_connect_to(text, METASRV_PORT, parse_address));
        let (cluster_id, secure) =
            (reader.get("cluster-id", value::number), DatanodeTls::read(&mut reader, None));
        let pin = reader.get("installation", str::parse);
        if !reader.problems.is_empty() {
            return Err(usage_error(&reader.problems));
        }
        let is_configured = replicas.is_some();
        let replicas = replicas.unwrap_or_else(|| vec![LOCAL_REPLICA.to_owned()]);
        let mut config = MetaClientConfig::new(replicas, Role::Frontend, rand::random_range(1..=u64::MAX));
        (config.cluster_id, config.tls, config.pin) = (cluster_id.unwrap_or_default(), secure.client, pin);
        let client = MetaClient::try_new(config).map_err(|error| error.to_string())?;
        Ok(Connection { client, is_configured, metactl_flags })
    }

    /// Returns a router for the keyspace `name`. Waits up to `timeout` for replicas that are still starting.
    pub async fn router(&self, name: &str, timeout: Duration) -> Result<Router, CommandFailure> {
        let error = tokio::select! {
            biased;
            router = self.client.keyspace(name, timeout) => match router {
                Ok(router) => return Ok(router),
                Err(error) => error,
            },
            Some(error) = self.find_misconfiguration() => error,
        };
        Err(match error {
            ClientError::NotFound(_) => {
                CommandFailure { code: EXIT_NOT_FOUND, why: self.describe_unknown_keyspace(name).await }
            }
            ClientError::NobodyReachable { .. } => {
                format!("{error}. The addresses come from --metasrv, DATANODE_METASRV or METACTL_METASRV")
                    .into()
            }
            error => error.to_string().into(),
        })
    }

    /// Explains why `region` accepts no requests, and offers one command. Returns `None` if metasrv reports
    /// no cause, or does not respond. With TLS, only an operator or a viewer may query the cause.
    pub async fn explain_region(&self, region: u64) -> Option<String> {
        let operations = self.client.operations();
        let explained = tokio::time::timeout(DETAIL_TIMEOUT, operations.explain_region(region)).await;
        let cause = explained.ok()?.ok()?.causes.into_iter().next()?;
        let command = match cause.command.as_str() {
            "" => String::new(),
            command if command.starts_with("metactl ") => format!("Run: {}", self.with_flags(command)),
            command => format!("Run: {command}"),
        };
        let sentence = |text: &str| format!("{}.", text.trim_end_matches('.'));
        let advice = if cause.advice.is_empty() { String::new() } else { sentence(&cause.advice) };
        let lines = [format!("region {region} has no writer: {}", sentence(&cause.text)), advice, command];
        Some(lines.into_iter().filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n"))
    }

    /// Appends to a `metactl` command the connection flags that `metactl` would not find in its variables.
    pub fn with_flags(&self, command: &str) -> String {
        format!("{command}{}", self.metactl_flags)
    }

    /// Returns an error if every replica fails for a reason that waiting cannot fix.
    async fn find_misconfiguration(&self) -> Option<ClientError> {
        tokio::time::sleep(PROBE_DELAY).await;
        let config = self.client.config();
        let dialer = config.dialer.secured(config.tls.clone());
        let faults = join_all(self.client.peers().iter().map(|addr| ConnectionFault::probe(&dialer, addr)));
        if !faults.await.iter().all(|fault| fault.as_ref().is_some_and(|fault| !fault.is_transient())) {
            return None;
        }
        self.client.ask_leader().await.err()
    }

    /// Returns whether a replica reports stored regions that the metadata has lost.
    async fn has_unrouted_regions(&self) -> bool {
        let statuses = self.client.admin().with_deadline(DETAIL_TIMEOUT).status().await;
        let mut conditions =
            statuses.into_iter().filter_map(|(_, status)| status.ok()).flat_map(|it| it.conditions);
        conditions.any(|condition| condition.name == "restore_unconfirmed")
    }

    async fn describe_unknown_keyspace(&self, name: &str) -> String {
        let existing = match self.client.keyspaces().with_deadline(DETAIL_TIMEOUT).list().await {
            Ok(listed) => list_keyspaces(listed.keyspaces.iter().map(|keyspace| &*keyspace.name).collect()),
            Err(_) => String::new(),
        };
        let cure = match keyspace::check_name(name) {
            Ok(()) if self.has_unrouted_regions().await => format!(
                "\nThe metadata was restored or rolled back, and the storage has data without a route. To bring it back, \
                 run: {}",
                self.with_flags("metactl recover")
            ),
            Ok(()) => {
                let command = self.with_flags(&format!("metactl keyspace create {} --hash", quote(name)));
                format!("\nTo create it, run: {command}")
            }
            Err(_) => String::new(),
        };
        format!("keyspace {} does not exist.{existing}{cure}", quote(name))
    }
}

fn list_keyspaces(mut names: Vec<&str>) -> String {
    let more = names.len().saturating_sub(MAX_LISTED_KEYSPACES);
    names.truncate(MAX_LISTED_KEYSPACES);
    match (names.as_slice(), more) {
        ([], _) => " The cluster has no keyspaces.".to_owned(),
        ([only], _) => format!(" The only keyspace is {only}."),
        (_, 0) => format!(" The keyspaces are {}.", names.join(", ")),
        (_, more) => format!(" The keyspaces are {} and {more} more.", names.join(", ")),
    }
}
