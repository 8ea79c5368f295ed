//! Derives the settings files of a host's services, and merges them with edits that were made on the host.

use std::collections::BTreeMap;

use metasrv_settings::bundle::HOST_DIRECTORY;
use metasrv_settings::shell::quote;

use super::host_name::HostName;
use super::plan::{Host, Plan, Service, Table};

pub const ETCD_CLIENT_PORT: u16 = 2379;
pub const ETCD_PEER_PORT: u16 = 2380;
const REPLICA_PORT: u16 = 3002;
const REPLICA_HTTP_PORT: u16 = 3003;
const DATANODE_PORT: u16 = 4001;

/// The directory of an etcd member's data, as in its systemd unit.
pub const ETCD_DATA: &str = "/var/lib/metasrv-etcd";

/// The two names of one setting of etcd. Bundles have the first. etcd 3.6 does not start with both, and 3.7 lacks the first.
const SKIP_SAN_BEFORE_3_6: &str = "ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION";
const SKIP_SAN: &str = "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION";

/// Name of the file with the variables that only the sweep has.
pub const SWEEP_FILE: &str = "sweep.env";

/// Maximum length of a replica's name.
const MAX_NAME_BYTES: usize = 63;

const HEADER: &str =
    "# Written by metactl. Edits on the host stay, until the bundle changes the same setting.\n";

impl Service {
    /// Returns the name of the service's settings file.
    pub fn settings_file(self) -> &'static str {
        match self {
            Service::Etcd => "etcd.env",
            Service::Replica => "metasrv.toml",
            Service::Datanode => "datanode.env",
        }
    }
}

/// Returns the path that a file of the bundle's directory `tls` has on the host.
pub fn installed_path(file: &str) -> String {
    format!("{HOST_DIRECTORY}/{file}")
}

/// Returns the URL of a port of etcd.
pub fn etcd_url(host: &HostName, port: u16) -> String {
    format!("https://{}", host.at(port))
}

/// Returns the addresses of the replicas, separated by commas.
pub fn replicas(plan: &Plan) -> String {
    plan.hosts_of(Service::Replica).map(|host| host.at(REPLICA_PORT)).collect::<Vec<_>>().join(",")
}

/// Returns the content of the settings file of `service` on `host`.
pub fn render(plan: &Plan, host: &Host, service: Service) -> String {
    let table = |own: Vec<(&str, String)>, further: &Table| -> Table {
        own.into_iter().map(|(name, value)| (name.to_owned(), value.into())).chain(further.clone()).collect()
    };
    match service {
        Service::Etcd => render_variables(&table(etcd(plan, &host.name), &plan.etcd)),
        Service::Datanode => render_variables(&table(datanode(plan, host), &plan.datanode)),
        Service::Replica => {
            let settings = table(replica(plan, &host.name), &plan.replica);
            settings
                .iter()
                .fold(HEADER.to_owned(), |text, (name, value)| text + &format!("{name} = {value}\n"))
        }
    }
}

/// Returns the content of [`SWEEP_FILE`]. The sweep only lists regions, so the host's viewer certificate is enough.
pub fn render_sweep() -> String {
    let files = [("DATANODE_TLS_CERTIFICATE", "client.pem"), ("DATANODE_TLS_KEY", "client.key")];
    render_variables(&files.map(|(name, file)| (name.to_owned(), installed_path(file).into())).into())
}

/// Renders variables in the form that both systemd and a shell read.
fn render_variables(variables: &Table) -> String {
    variables.iter().fold(HEADER.to_owned(), |text, (name, value)| {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        text + &format!("{name}={}\n", quote(&value))
    })
}

fn etcd(plan: &Plan, host: &HostName) -> Vec<(&'static str, String)> {
    let member = |host: &HostName| format!("{}={}", host.label(), etcd_url(host, ETCD_PEER_PORT));
    vec![
        ("ETCD_NAME", host.label()),
        ("ETCD_DATA_DIR", ETCD_DATA.to_owned()),
        ("ETCD_INITIAL_CLUSTER", plan.hosts_of(Service::Etcd).map(member).collect::<Vec<_>>().join(",")),
        ("ETCD_INITIAL_CLUSTER_STATE", "new".to_owned()),
        ("ETCD_INITIAL_CLUSTER_TOKEN", plan.id.clone()),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", etcd_url(host, ETCD_PEER_PORT)),
        ("ETCD_ADVERTISE_CLIENT_URLS", etcd_url(host, ETCD_CLIENT_PORT)),
        // For etcd, this address includes IPv6.
        ("ETCD_LISTEN_CLIENT_URLS", format!("https://0.0.0.0:{ETCD_CLIENT_PORT}")),
        ("ETCD_LISTEN_PEER_URLS", format!("https://0.0.0.0:{ETCD_PEER_PORT}")),
        ("ETCD_CLIENT_CERT_AUTH", "true".to_owned()),
        ("ETCD_TRUSTED_CA_FILE", installed_path("etcd-ca.pem")),
        ("ETCD_CERT_FILE", installed_path("etcd.pem")),
        ("ETCD_KEY_FILE", installed_path("etcd.key")),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "true".to_owned()),
        ("ETCD_PEER_TRUSTED_CA_FILE", installed_path("etcd-ca.pem")),
        ("ETCD_PEER_CERT_FILE", installed_path("etcd.pem")),
        ("ETCD_PEER_KEY_FILE", installed_path("etcd.key")),
        // A member's source address may not be the one in its certificate: behind NAT, or between IPv4 and IPv6.
        // Only the hosts have certificates from etcd's CA, and each of those already gives full access.
        (SKIP_SAN_BEFORE_3_6, "true".to_owned()),
        ("ETCD_PRE_VOTE", "true".to_owned()),
        ("ETCD_AUTO_COMPACTION_MODE", "periodic".to_owned()),
        ("ETCD_AUTO_COMPACTION_RETENTION", "5m".to_owned()),
        ("ETCD_QUOTA_BACKEND_BYTES", (8_u64 << 30).to_string()),
    ]
}

fn replica(plan: &Plan, host: &HostName) -> Vec<(&'static str, String)> {
    let mut settings = vec![
        ("grpc-addr", format!("[::]:{REPLICA_PORT}")),
        ("http-addr", format!("[::]:{REPLICA_HTTP_PORT}")),
        ("advertise-addr", host.at(REPLICA_PORT)),
        ("tls-ca", installed_path("ca.pem")),
        ("tls-certificate", installed_path("replica.pem")),
        ("tls-key", installed_path("replica.key")),
    ];
    settings.extend(short_name(host).map(|name| ("name", name)));
    settings.extend(plan.installation.clone().map(|id| ("installation", id)));
    if plan.has_own_etcd() {
        let urls: Vec<String> =
            plan.hosts_of(Service::Etcd).map(|it| etcd_url(it, ETCD_CLIENT_PORT)).collect();
        settings.extend([
            ("etcd-endpoints", urls.join(",")),
            ("etcd-tls-ca", installed_path("etcd-ca.pem")),
            ("etcd-tls-certificate", installed_path("etcd.pem")),
            ("etcd-tls-key", installed_path("etcd.key")),
        ]);
    }
    settings
}

fn datanode(plan: &Plan, host: &Host) -> Vec<(&'static str, String)> {
    let mut variables = vec![
        ("DATANODE_NODE_ID", host.node_id.unwrap_or_default().to_string()),
        ("DATANODE_METASRV", replicas(plan)),
        ("DATANODE_GRPC_ADDR", format!("[::]:{DATANODE_PORT}")),
        ("DATANODE_ADVERTISE_ADDR", host.name.at(DATANODE_PORT)),
        ("DATANODE_DATA", "/var/lib/datanode".to_owned()),
        ("DATANODE_TLS_CA", installed_path("ca.pem")),
        ("DATANODE_TLS_CERTIFICATE", installed_path("datanode.pem")),
        ("DATANODE_TLS_KEY", installed_path("datanode.key")),
    ];
    variables.extend(plan.installation.clone().map(|id| ("DATANODE_INSTALLATION", id)));
    // Machines that were cloned from one image may all have the same host name.
    variables.extend(short_name(&host.name).map(|name| ("DATANODE_HOST", name)));
    variables
}

/// Returns the host's label, unless it is too long for a name. The service then uses its default.
fn short_name(host: &HostName) -> Option<String> {
    Some(host.label()).filter(|name| name.len() <= MAX_NAME_BYTES)
}

/// Returns the name of the setting that a line assigns.
fn name_in(line: &str) -> Option<&str> {
    line.split_once('=').map(|(name, _)| name.trim()).filter(|name| !name.starts_with('#'))
}

/// Returns the settings that differ between two versions of a bundle's file, each with its new line if it has one.
pub fn changes<'a>(old: &'a str, new: &'a str) -> BTreeMap<&'a str, Option<&'a str>> {
    let lines = |text: &'a str| text.lines().filter_map(|line| Some((name_in(line)?, line)));
    let (old, new): (BTreeMap<_, _>, BTreeMap<_, _>) = (lines(old).collect(), lines(new).collect());
    let names = old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name));
    names.map(|name| (*name, new.get(name).copied())).collect()
}

/// Applies [`changes`] to the host's version of a file. All other lines stay as they are.
pub fn merge(present: &str, changes: &BTreeMap<&str, Option<&str>>) -> String {
    let kept = present.lines().filter(|line| name_in(line).is_none_or(|name| !changes.contains_key(name)));
    kept.chain(changes.values().flatten().copied()).flat_map(|line| [line, "\n"]).collect()
}

/// Rewrites etcd's variables with the names that its `release` (major, minor) knows. Of two lines for one setting, the last stays.
pub fn fit_to_etcd(variables: &str, release: (u64, u64)) -> String {
    let wanted = if release < (3, 6) { SKIP_SAN_BEFORE_3_6 } else { SKIP_SAN };
    let is_renamed =
        |line: &&str| name_in(line).is_some_and(|name| [SKIP_SAN_BEFORE_3_6, SKIP_SAN].contains(&name));
    match Vec::from_iter(variables.lines().filter(is_renamed)).as_slice() {
        [] => variables.to_owned(),
        [line] if name_in(line) == Some(wanted) => variables.to_owned(),
        [.., line] => {
            let line = line.replace(SKIP_SAN_BEFORE_3_6, wanted).replace(SKIP_SAN, wanted);
            merge(
                variables,
                &[(SKIP_SAN_BEFORE_3_6, None), (SKIP_SAN, None), (wanted, Some(line.as_str()))].into(),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_of_etcd_gets_the_one_name_that_it_knows() {
        let (old, new) = (SKIP_SAN_BEFORE_3_6, SKIP_SAN);
        for (release, name) in [((3, 4), old), ((3, 5), old), ((3, 6), new), ((3, 7), new), ((4, 0), new)] {
            for lines in [
                format!("{old}=0"),
                format!("{new}=0"),
                format!("{old}=1\n{new}=0"),
                format!("{new}=1\n{old}=0"),
            ] {
                assert_eq!(fit_to_etcd(&format!("A=1\n{lines}\n"), release), format!("A=1\n{name}=0\n"));
            }
            assert_eq!(fit_to_etcd("A=1\n", release), "A=1\n");
        }
    }

    #[test]
    fn edits_stay_unless_the_bundle_changes_the_same_setting() {
        let (old, new) = ("A=1\nB=1\nC=1\nD=1\n", "A=1\nB=2\nD=1\nE=1\n");
        let present = "# B=0\nA=edited\nB = edited\nC=1\nZ=added";
        let merged = merge(present, &changes(old, new));
        assert_eq!(merged, "# B=0\nA=edited\nZ=added\nB=2\nE=1\n");
        assert_eq!(merge(&merged, &changes(old, new)), merged);
        assert!(changes(new, new).is_empty());
    }
}
