//! `metactl cert kubernetes`: prints the TLS Secrets that the manifests in deploy/ mount.
//!
//! A directory on the workstation holds the keys of two CAs, and a description of the Secrets. No Secret contains a
//! CA's key. The second CA is for the included etcd, so that no client of metasrv can connect to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use metasrv_base::certificates::{Authority, CLOCK_SKEW_MARGIN, CertificateSpec};
use metasrv_tls::{Identity, pem};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cli::{KubernetesCommand, SecretArgs};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr};
use crate::setup::Role;
use crate::setup::files::{self, Access, FORMAT};
use crate::setup::host_name::HostName;
use crate::setup::plan::{MAX_VALIDITY, parse_validity};

const DESCRIPTION_FILE: &str = "secrets.toml";
const CA: &str = "ca";
const ETCD_CA: &str = "etcd-ca";

/// The holders whose Secrets the manifests mount in the installation's namespace.
const RESERVED_NAMES: [&str; 6] =
    ["metasrv", "metasrv-admin", "metasrv-scrape", "etcd", "etcd-client", "datanode"];

/// The most ids in one Secret. `kubectl apply` copies a Secret into an annotation of at most 256 KiB, and a
/// certificate with its key takes about 1 KiB.
const MAX_NODES: u64 = 200;

/// The content of `secrets.toml`, from which all Secrets are derived.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Description {
    format: u32,
    /// The trust domain of the identities.
    id: String,
    namespace: String,
    /// The highest id of the key-value store's datanodes.
    datanodes: u64,
    valid_for: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    clients: Vec<Client>,
}

/// The holder of a Secret from `issue`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Client {
    name: String,
    namespace: String,
    role: Role,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<HostName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keyspace: Option<String>,
}

/// A Secret to issue, named `HOLDER-tls`.
struct Secret<'a> {
    holder: &'a str,
    namespace: &'a str,
    /// Name of the CA's files, without their extension.
    ca: &'static str,
    subjects: Vec<Subject>,
}

/// The names in one certificate of a Secret.
struct Subject {
    /// Name of the certificate and the key in the Secret, without their extension.
    file: String,
    identity: Option<String>,
    hosts: Vec<String>,
}

/// Runs a `cert kubernetes` subcommand.
pub fn run(command: &KubernetesCommand) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() {
        return Err(Failure::new(
            Exit::Usage,
            "the Secrets contain private keys, and would go to a terminal",
        )
        .with_advice("Pipe the output to kubectl, as docs/deploy/containers.md shows."));
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": secrets(command)?});
    print(&format!("{list:#}\n"))
}

fn secrets(command: &KubernetesCommand) -> Result<Vec<Value>, Failure> {
    match command {
        KubernetesCommand::Init { namespace, datanodes, valid_for, ca } => {
            let description = Description {
                format: FORMAT,
                id: format!("cluster-{:016x}", rand::random::<u64>()),
                namespace: namespace.clone(),
                datanodes: *datanodes,
                valid_for: valid_for.clone(),
                clients: Vec::new(),
            };
            description.check()?;
            create_authorities(&ca.directory)?;
            let printed = description.save(&ca.directory, &description.secrets())?;
            print_stderr(&format!(
                "wrote {}. Anyone who has it controls the cluster, and renewals need it. Back it up.",
                ca.directory.display()
            ));
            Ok(printed)
        }
        KubernetesCommand::Issue(args) => {
            let (mut description, _lock) = Description::open(&args.ca.directory)?;
            let client = Client::new(args, &description.namespace)?;
            description.clients.retain(|it| (&it.name, &it.namespace) != (&client.name, &client.namespace));
            description.clients.push(client);
            let issued = Vec::from_iter(description.clients.last().map(Client::secret));
            description.save(&args.ca.directory, &issued)
        }
        KubernetesCommand::Renew { datanodes, ca } => {
            let (mut description, _lock) = Description::open(&ca.directory)?;
            description.datanodes = datanodes.unwrap_or(description.datanodes);
            description.check()?;
            description.save(&ca.directory, &description.secrets())
        }
    }
}

impl Description {
    /// Reads the description, and returns it with a lock that keeps other commands from changing it.
    fn open(directory: &Path) -> Result<(Description, Option<File>), Failure> {
        // Some network file systems cannot lock a directory.
        let lock = File::open(directory).ok().filter(|file| file.lock().is_ok());
        let path = directory.join(DESCRIPTION_FILE);
        files::read_toml(&path)?.map(|description| (description, lock)).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("{} does not exist", path.display())).with_advice(
                "Pass the directory that `metactl cert kubernetes init` has written as --directory.",
            )
        })
    }

    /// Returns the validity period of the certificates, or the first mistake in the description.
    fn check(&self) -> Result<Duration, Failure> {
        let check = || {
            check_name("namespace", &self.namespace)?;
            if self.datanodes > MAX_NODES {
                return Err(format!("--datanodes: must be at most {MAX_NODES}"));
            }
            self.clients.iter().try_for_each(|client| client.check(&self.namespace))?;
            parse_validity(&self.valid_for)
        };
        check().map_err(|why| Failure::new(Exit::Usage, why))
    }

    /// Returns the Secrets that the manifests mount, and then those of the clients.
    fn secrets(&self) -> Vec<Secret<'_>> {
        let namespace = &self.namespace;
        let secret = |holder, ca, subjects| Secret { holder, namespace, ca, subjects };
        // `kubectl port-forward` reaches a replica as localhost, and so does etcdctl its own member.
        let mut replica_hosts = vec![
            "localhost".to_owned(),
            "metasrv".to_owned(),
            format!("metasrv.{namespace}.svc"),
            format!("*.metasrv-peers.{namespace}.svc"),
        ];
        let mut etcd_hosts = vec!["localhost".to_owned(), format!("*.etcd-peers.{namespace}.svc")];
        for n in 0..3 {
            // Clients reject a wildcard that only one label follows.
            replica_hosts.push(format!("metasrv-{n}.metasrv-peers"));
            etcd_hosts.extend([format!("etcd-{n}"), format!("etcd-{n}.etcd-peers")]);
        }
        let datanode = |id| {
            let pod = format!("datanode-{id}.datanode-peers");
            Subject::of_datanode(id, vec![format!("{pod}.{namespace}.svc"), pod])
        };
        let own = [
            secret("metasrv", CA, vec![Subject::new(Some("replica"), replica_hosts)]),
            secret("metasrv-admin", CA, vec![Subject::new(Some("admin"), Vec::new())]),
            secret("metasrv-scrape", CA, vec![Subject::new(Some("viewer"), Vec::new())]),
            secret("etcd", ETCD_CA, vec![Subject::new(None, etcd_hosts)]),
            secret("datanode", CA, (1..=self.datanodes).map(datanode).collect()),
        ];
        own.into_iter().chain(self.clients.iter().map(Client::secret)).collect()
    }

    /// Checks the description, issues `secrets`, and then stores the description. Returns the Secrets as objects.
    fn save(&self, directory: &Path, secrets: &[Secret<'_>]) -> Result<Vec<Value>, Failure> {
        let valid_for = self.check()?;
        let objects = secrets.iter().map(|secret| secret.issue(directory, &self.id, valid_for));
        let objects = objects.collect::<Result<_, _>>()?;
        let path = directory.join(DESCRIPTION_FILE);
        let text = toml::to_string(self).map_err(|error| files::failure(&path, error))?;
        files::write(&path, text, Access::Owner)?;
        Ok(objects)
    }
}

impl Client {
    fn new(args: &SecretArgs, default_namespace: &str) -> Result<Client, Failure> {
        let hosts = (!args.hosts.is_empty()).then(|| HostName::parse_list(&args.hosts)).transpose();
        Ok(Client {
            name: args.name.clone(),
            namespace: args.namespace.as_deref().unwrap_or(default_namespace).to_owned(),
            role: args.role,
            nodes: args.nodes.clone(),
            hosts: hosts
                .map_err(|why| Failure::new(Exit::Usage, format!("--hosts: {why}")))?
                .unwrap_or_default(),
            keyspace: args.keyspace.clone(),
        })
    }

    fn check(&self, own_namespace: &str) -> Result<(), String> {
        let name = &self.name;
        check_name("name", name)?;
        check_name("namespace", &self.namespace)?;
        if self.namespace == own_namespace && RESERVED_NAMES.contains(&name.as_str()) {
            return Err(format!("the installation itself uses the Secret {name}-tls. Choose another name"));
        }
        let [is_datanode, is_sidecar] = [Role::Datanode, Role::Sidecar].map(|role| self.role == role);
        let rules = [
            (
                is_datanode != self.nodes.is_empty(),
                "--role datanode needs --nodes, and no other role takes it",
            ),
            (
                is_sidecar == self.keyspace.is_some(),
                "--role sidecar needs --keyspace, and no other role takes it",
            ),
            (is_datanode || is_sidecar || self.hosts.is_empty(), "only datanodes and sidecars take --hosts"),
        ];
        if let Some((_, rule)) = rules.iter().find(|(holds, _)| !holds) {
            return Err(format!("{name}: {rule}"));
        }
        if self.nodes.len() as u64 > MAX_NODES {
            return Err(format!("{name}: --nodes takes at most {MAX_NODES} ids"));
        }
        let keyspace = self.keyspace.as_deref().map(metasrv_core::keyspace::check_name);
        keyspace.transpose().map(drop).map_err(|why| why.to_string())
    }

    fn secret(&self) -> Secret<'_> {
        let mut hosts = Vec::from_iter(self.hosts.iter().map(ToString::to_string));
        hosts.extend(self.keyspace.as_deref().map(Identity::sidecar_host));
        let one = |identity: &str| vec![Subject::new(Some(identity), hosts.clone())];
        let subjects = match self.role {
            Role::Operator => one(&format!("operator/{}", self.name)),
            Role::Viewer => one("viewer"),
            Role::Client => one("frontend"),
            Role::Sidecar => one(&format!("sidecar/0/{}", self.keyspace.as_deref().unwrap_or_default())),
            Role::Datanode => self.nodes.iter().map(|id| Subject::of_datanode(*id, hosts.clone())).collect(),
        };
        Secret { holder: &self.name, namespace: &self.namespace, ca: CA, subjects }
    }
}

impl Subject {
    fn new(identity: Option<&str>, hosts: Vec<String>) -> Subject {
        Subject { file: "tls".to_owned(), identity: identity.map(str::to_owned), hosts }
    }

    fn of_datanode(id: u64, hosts: Vec<String>) -> Subject {
        Subject { file: id.to_string(), identity: Some(format!("datanode/0/{id}")), hosts }
    }
}

impl Secret<'_> {
    /// Generates the keys and certificates, and returns the Kubernetes object that holds them.
    fn issue(&self, directory: &Path, domain: &str, valid_for: Duration) -> Result<Value, Failure> {
        let (authority, trusted) = read_authority(directory, self.ca)?;
        let now = SystemTime::now();
        let mut data = BTreeMap::from([("ca.crt".to_owned(), trusted)]);
        for Subject { file, identity, hosts } in &self.subjects {
            let issued = authority.issue(&CertificateSpec {
                name: identity.as_deref().unwrap_or(self.holder),
                hosts,
                uris: &Vec::from_iter(identity.iter().map(|name| Identity::uri(domain, name))),
                valid: now - CLOCK_SKEW_MARGIN..now + valid_for,
            });
            let issued = issued.map_err(|error| files::failure(directory, error))?;
            data.extend([(format!("{file}.crt"), issued.certificate), (format!("{file}.key"), issued.key)]);
        }
        let metadata = json!({"name": format!("{}-tls", self.holder), "namespace": self.namespace});
        Ok(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data}))
    }
}

/// Creates both CAs in a directory that is missing or empty.
fn create_authorities(directory: &Path) -> Result<(), Failure> {
    if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::new(Exit::Refused, format!("{} is not empty", directory.display()))
            .with_advice(
                "To print the Secrets of an existing CA, run `metactl cert kubernetes renew`. For another \
             installation, pass --directory.",
            ));
    }
    files::create_directory(directory)?;
    let now = SystemTime::now();
    for name in [CA, ETCD_CA] {
        let key = directory.join(format!("{name}.key"));
        let made = Authority::create_for_cluster(now - CLOCK_SKEW_MARGIN..now + 3 * MAX_VALIDITY);
        let made = made.map_err(|error| files::failure(&key, error))?;
        files::write_key(&key, &made.key)?;
        files::write(&key.with_extension("pem"), made.certificate, Access::Owner)?;
    }
    files::write(&directory.join(".gitignore"), "*\n", Access::Owner)
}

/// Returns a CA, and the certificates that its Secrets trust.
fn read_authority(directory: &Path, name: &str) -> Result<(Authority, String), Failure> {
    let [key, certificates] = ["key", "pem"].map(|ending| directory.join(format!("{name}.{ending}")));
    let text = |path: &Path| {
        let bytes = files::read(path)?;
        metasrv_settings::decode(&bytes).map_err(|why| files::failure(path, why))
    };
    let read = || {
        let authority = Authority::of_cluster(&text(&key)?).map_err(|error| files::failure(&key, error))?;
        let trusted =
            pem::certificates(&certificates).map_err(|it| Failure::new(Exit::Failed, it.to_string()))?;
        if !trusted.iter().any(|certificate| authority.is_subject_of(certificate)) {
            return Err(files::failure(&certificates, format!("has no certificate for {name}.key")));
        }
        let trusted = text(&certificates)?;
        if trusted.contains("PRIVATE KEY") {
            return Err(files::failure(&certificates, "contains a private key, which every pod would get"));
        }
        Ok((authority, trusted))
    };
    read().map_err(|failure: Failure| failure.with_advice("Restore the directory from your backup."))
}

/// Checks that Kubernetes accepts a name for a namespace, and as the first part of a Secret's name.
fn check_name(what: &str, name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=63).contains(&name.len()) && name.bytes().all(is_allowed) && name.trim_matches('-') == name {
        return Ok(());
    }
    Err(format!(
        "the {what} {name:?} must be 1 to 63 lower-case letters, digits or '-', with no '-' at either end"
    ))
}

#[cfg(test)]
mod tests;
