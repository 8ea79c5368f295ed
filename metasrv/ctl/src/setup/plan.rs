//! The content of `cluster.toml`, from which all bundles are derived.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::ValueEnum;
use metasrv_base::config::setting::SETTINGS;
use metasrv_base::format::unknown_name;
use metasrv_client::InstallationPin;
use metasrv_settings::value;
use serde::{Deserialize, Serialize};

use super::host_name::{HostName, require_distinct};

/// Longest validity of a certificate. The CAs last three times as long.
pub const MAX_VALIDITY: Duration = Duration::from_secs(3_650 * 24 * 60 * 60);

/// The largest cluster that etcd recommends.
const MAX_ETCD_MEMBERS: usize = 7;

/// Settings by name.
pub type Table = BTreeMap<String, toml::Value>;

/// A service on a host, in the order in which they start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Service {
    /// A member of etcd
    Etcd,
    /// A replica of metasrv
    Replica,
    /// The key-value store
    Datanode,
}

/// The role of a client certificate, which determines its permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Run every command, and read and change data
    Operator,
    /// Inspect the cluster, but not its data
    Viewer,
    /// Read and change data
    Client,
    /// Run a datanode of your own, such as a service on the shard layer
    Datanode,
    /// Run any number of sidecars for one keyspace
    Sidecar,
}

/// The description of a cluster.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Plan {
    pub format: u32,
    /// A random name, which tells this cluster's bundles from those of others.
    pub id: String,
    /// The installation that all bundles expect: the first 8 digits of its id, or all 16. Earlier versions wrote none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installation: Option<String>,
    /// Validity period of the certificates.
    pub valid_for: String,
    /// The highest datanode id so far. The id of a removed datanode is not used again.
    pub last_node_id: u64,
    /// Further variables for `etcd.env`.
    #[serde(default)]
    pub etcd: Table,
    /// Further settings for `metasrv.toml`.
    #[serde(default)]
    pub replica: Table,
    /// Further variables for `datanode.env`.
    #[serde(default)]
    pub datanode: Table,
    pub hosts: Vec<Host>,
    #[serde(default)]
    pub clients: Vec<Client>,
}

/// A machine of the cluster.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Host {
    pub name: HostName,
    pub services: BTreeSet<Service>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    /// Whether the etcd cluster existed before this machine, which therefore must not form a new one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joins_etcd: bool,
    /// Lost hosts whose etcd member this host replaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<HostName>,
}

/// A person, program or service that has a client certificate.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Client {
    pub name: String,
    pub role: Role,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for: Option<String>,
}

impl Host {
    /// Creates a host without services.
    pub fn new(name: HostName) -> Host {
        Host { name, services: BTreeSet::new(), node_id: None, joins_etcd: false, replaces: Vec::new() }
    }

    /// Returns whether the host runs `service`.
    pub fn runs(&self, service: Service) -> bool {
        self.services.contains(&service)
    }
}

impl Plan {
    /// Returns the names of the hosts that run `service`.
    pub fn hosts_of(&self, service: Service) -> impl Iterator<Item = &HostName> {
        self.hosts.iter().filter(move |host| host.runs(service)).map(|host| &host.name)
    }

    /// Returns whether the cluster's hosts run its etcd.
    pub fn has_own_etcd(&self) -> bool {
        self.hosts_of(Service::Etcd).next().is_some()
    }

    /// Returns whether the cluster has a bucket for the key-value store.
    pub fn has_storage(&self) -> bool {
        self.datanode.contains_key("DATANODE_STORAGE")
    }

    fn node_ids(&self) -> impl Iterator<Item = u64> {
        self.hosts.iter().filter_map(|it| it.node_id).chain(self.clients.iter().filter_map(|it| it.node_id))
    }

    /// Gives an id to each datanode that has none.
    pub fn assign_node_ids(&mut self) {
        self.last_node_id = self.node_ids().fold(self.last_node_id, u64::max);
        let hosts = self.hosts.iter_mut().filter(|it| it.runs(Service::Datanode)).map(|it| &mut it.node_id);
        let clients =
            self.clients.iter_mut().filter(|it| it.role == Role::Datanode).map(|it| &mut it.node_id);
        for id in hosts.chain(clients).filter(|id| id.is_none()) {
            self.last_node_id = self.last_node_id.saturating_add(1);
            *id = Some(self.last_node_id);
        }
    }

    /// Returns the first reason why this cluster could not work.
    pub fn check(&self) -> Result<(), String> {
        require_distinct(self.hosts.iter().map(|host| &host.name))?;
        check_name(&self.id).map_err(|why| format!("id: {why}"))?;
        parse_validity(&self.valid_for)?;
        let pin = self.installation.as_deref().map(str::parse::<InstallationPin>).transpose();
        if pin.map_err(|why| format!("installation: {why}"))?.is_some_and(|pin| pin.identity().lineage != 0) {
            return Err("installation: must be an id without a lineage".to_owned());
        }
        if self.hosts_of(Service::Replica).next().is_none() {
            return Err("the cluster needs at least one replica".to_owned());
        }
        if self.hosts_of(Service::Datanode).next().is_some() && !self.has_storage() {
            return Err("a datanode needs a bucket. Set DATANODE_STORAGE under [datanode] in cluster.toml. For a datanode \
                        of your own, use `metactl cert issue --role datanode`"
                .to_owned());
        }
        let mut seen = BTreeSet::new();
        if let Some(id) = self.node_ids().find(|id| *id == 0 || !seen.insert(*id)) {
            return Err(format!(
                "the datanode id {id} is not available. Each datanode needs its own id, from 1"
            ));
        }
        self.check_etcd()?;
        self.check_clients()?;
        self.check_settings()
    }

    fn check_etcd(&self) -> Result<(), String> {
        const ADVICE: &str = "Run 3 or 5, and add other machines without etcd: metactl host add HOST";
        match (self.hosts_of(Service::Etcd).count(), self.replica.contains_key("etcd-endpoints")) {
            (0, true) => Ok(()),
            (0, false) => {
                Err("the cluster needs etcd: hosts with the service etcd, or etcd-endpoints".to_owned())
            }
            (_, true) => Err("the cluster uses an existing etcd, so its hosts cannot run members".to_owned()),
            (count, _) if count.is_multiple_of(2) => Err(format!(
                "etcd would have {count} members, but needs an odd number: an even number survives no more failures \
                 than one member fewer. {ADVICE}"
            )),
            (count, _) if count > MAX_ETCD_MEMBERS => Err(format!(
                "etcd would have {count} members, and more than {MAX_ETCD_MEMBERS} slow it down. {ADVICE}"
            )),
            _ => Ok(()),
        }
    }

    fn check_clients(&self) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for client in &self.clients {
            check_name(&client.name)?;
            if !seen.insert(client.name.to_ascii_lowercase()) {
                return Err(format!(
                    "{} already has a bundle. Choose another name, or run `metactl cert renew`",
                    client.name
                ));
            }
            client.valid_for.as_deref().map(parse_validity).transpose()?;
            if client.role == Role::Datanode && client.hosts.is_empty() {
                return Err(format!(
                    "{} is a datanode, so it needs the --hosts at which it is reached",
                    client.name
                ));
            }
            match (client.role, &client.keyspace) {
                (Role::Sidecar, None) => {
                    return Err(format!("{} is a sidecar, so it needs a --keyspace", client.name));
                }
                (Role::Sidecar, Some(_)) if client.node_id.is_some() => {
                    return Err(format!(
                        "{} is a sidecar, whose ids are automatic. Omit --node-id",
                        client.name
                    ));
                }
                (Role::Sidecar, Some(name)) => {
                    metasrv_core::keyspace::check_name(name).map_err(|it| it.to_string())?
                }
                (_, Some(_)) => {
                    return Err(format!("{} is no sidecar, so it takes no --keyspace", client.name));
                }
                (_, None) => {}
            }
            let has_port = matches!(client.role, Role::Datanode | Role::Sidecar);
            if !has_port && (client.node_id.is_some() || !client.hosts.is_empty()) {
                return Err(format!(
                    "{} is no datanode, so it takes neither --hosts nor --node-id",
                    client.name
                ));
            }
        }
        Ok(())
    }

    fn check_settings(&self) -> Result<(), String> {
        let known = || SETTINGS.iter().map(|setting| setting.name);
        if let Some(name) = self.replica.keys().find(|name| !known().any(|known| known == *name)) {
            return Err(format!("[replica]: {}", unknown_name("setting", name, known())));
        }
        // `metactl install` merges settings line by line.
        if let Some((name, _)) = self.replica.iter().find(|(_, value)| value.to_string().contains('\n')) {
            return Err(format!("the value of {name} must be one line of text"));
        }
        for (name, value) in self.etcd.iter().chain(&self.datanode) {
            let is_variable = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
            if !name.starts_with(|it: char| it.is_ascii_uppercase()) || !name.bytes().all(is_variable) {
                return Err(format!("{name:?} is not the name of a variable, such as DATANODE_CACHE"));
            }
            if value.is_table()
                || value.is_array()
                || value.as_str().is_some_and(|it| it.contains(char::is_control))
            {
                return Err(format!("the value of {name} must be one line of text"));
            }
        }
        Ok(())
    }
}

/// Checks a name that becomes part of a path and of a certificate.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    if name.len() <= 63
        && name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(format!(
        "the name {name:?} must be 1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"
    ))
}

/// Parses the validity period of a certificate.
pub fn parse_validity(text: &str) -> Result<Duration, String> {
    match value::duration(text) {
        Ok(period) if !period.is_zero() && period <= MAX_VALIDITY => Ok(period),
        Ok(_) => Err("valid-for: must be more than zero, and at most 3650d".to_owned()),
        Err(why) => Err(format!("valid-for: {why}")),
    }
}
