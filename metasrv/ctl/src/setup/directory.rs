//! The cluster's directory: reads its description, and writes the bundles that follow from it.
//!
//! A key is written once. A certificate is written if it is missing or renewed. All other files are always written.
//! A directory counts as a bundle only if its manifest names this cluster, and the directory itself.

use std::fs::{DirEntry, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_base::certificates::{Authority, CLOCK_SKEW_MARGIN, CertificateSpec, generate_key};
use metasrv_settings::bundle::{INSTALLATION_FILE, REPLICAS_FILE};
use metasrv_tls::{CertificateUsage, FaultKind, Identity, OwnCertificate, TlsFiles, pem};

use super::files::{self, Access};
use super::host_name::HostName;
use super::manifest::Manifest;
use super::plan::{Client, Host, MAX_VALIDITY, Plan, Role, Service, parse_validity};
use super::settings::{self, SWEEP_FILE};
use super::{refusal, usage_error};
use crate::exit::{Exit, Failure};

const PLAN_FILE: &str = "cluster.toml";
const AUTHORITY: &str = "authority";
const HOSTS: &str = "hosts";
const CLIENTS: &str = "clients";

/// The directory of files that every host's `tls` gets: replicas those whose name starts with `etcd`, and
/// datanodes the others.
const FILES: &str = "files";

const PLAN_HEADER: &str = "\
# The description of this cluster. Add settings for all hosts under [etcd], [replica] and [datanode], and run
# `metactl host update`. Each command rewrites this file without your comments.

";

/// A cluster's directory, which is locked against other commands.
pub struct Directory {
    path: PathBuf,
    /// The description. [`Directory::save`] stores its changes.
    pub plan: Plan,
    _lock: File,
}

/// A certificate authority, and the certificates that its bundles trust.
struct Signer {
    authority: Authority,
    /// Name of the files, without their extension.
    name: &'static str,
    trusted: Vec<u8>,
    renews: bool,
}

/// The names in a certificate.
struct Subject<'a> {
    /// Name of the files, without their extension.
    file: &'a str,
    hosts: &'a [HostName],
    identity: Option<String>,
    valid_for: Duration,
}

impl Directory {
    /// Creates the directory of a new cluster, with its authorities and the `files` for its hosts.
    pub fn create(path: &Path, plan: Plan, files: &[(&str, Vec<u8>)]) -> Result<Directory, Failure> {
        plan.check().map_err(usage_error)?;
        let is_new = !path.exists();
        files::create_directory(path)?;
        let lock = lock(path)?;
        if [PLAN_FILE, AUTHORITY, HOSTS, CLIENTS].iter().any(|name| files::is_taken(&path.join(name))) {
            return Err(refusal(
                format!("{} already holds a cluster, and its keys are never overwritten", path.display()),
                "To change that cluster, use `metactl host` and `metactl cert`. For another one, pass --directory.",
            ));
        }
        if files::is_taken(&path.join(FILES)) {
            return Err(refusal(
                format!("{} already exists, and the hosts would get its content", path.join(FILES).display()),
                "Pass a new directory as --directory.",
            ));
        }
        if is_new {
            files::write(&path.join(".gitignore"), "*\n", Access::Owner)?;
        }
        let now = SystemTime::now();
        files::create_directory(&path.join(AUTHORITY))?;
        for name in std::iter::once("ca").chain(plan.has_own_etcd().then_some("etcd-ca")) {
            let file = |extension: &str| path.join(AUTHORITY).join(format!("{name}.{extension}"));
            let made = Authority::create_for_cluster(now - CLOCK_SKEW_MARGIN..now + 3 * MAX_VALIDITY);
            let made = made.map_err(|error| files::failure(&file("key"), error))?;
            files::write_key(&file("key"), &made.key)?;
            files::write(&file("pem"), made.certificate, Access::Owner)?;
        }
        for (name, content) in files {
            files::create_directory(&path.join(FILES))?;
            files::write(&path.join(FILES).join(name), content, Access::Owner)?;
        }
        Ok(Directory { path: path.to_owned(), plan, _lock: lock })
    }

    /// Opens the directory of an existing cluster.
    pub fn open(path: &Path) -> Result<Directory, Failure> {
        let missing = || {
            Failure::new(Exit::NotFound, format!("{} does not exist", path.join(PLAN_FILE).display()))
                .with_advice("Pass the directory that `metactl init` has written as --directory.")
        };
        if !path.is_dir() {
            return Err(missing());
        }
        let lock = lock(path)?;
        let plan = files::read_toml(&path.join(PLAN_FILE))?.ok_or_else(missing)?;
        Ok(Directory { path: path.to_owned(), plan, _lock: lock })
    }

    /// Returns the path of a host's bundle.
    pub fn host_bundle(&self, host: &HostName) -> PathBuf {
        self.path.join(HOSTS).join(host.label())
    }

    /// Returns the path of a client's bundle.
    pub fn client_bundle(&self, name: &str) -> PathBuf {
        self.path.join(CLIENTS).join(name)
    }

    /// Returns the path of the directory with the authorities' keys.
    pub fn authority(&self) -> PathBuf {
        self.path.join(AUTHORITY)
    }

    /// Checks and stores the description, and writes all bundles. With `renew`, it issues every certificate again.
    pub fn save(&mut self, renew: bool) -> Result<(), Failure> {
        self.plan.assign_node_ids();
        self.plan.check().map_err(|why| usage_error(format!("nothing was changed: {why}")))?;
        let ca = self.signer("ca", renew)?;
        let etcd_ca = self.plan.has_own_etcd().then(|| self.signer("etcd-ca", renew)).transpose()?;
        let hosts = self.plan.hosts.iter().map(|host| self.host_bundle(&host.name));
        let clients = self.plan.clients.iter().map(|client| self.client_bundle(&client.name));
        let bundles: Vec<PathBuf> = hosts.chain(clients).collect();
        bundles.iter().try_for_each(|bundle| self.require_own_or_unused(bundle))?;
        let path = self.path.join(PLAN_FILE);
        let text = toml::to_string(&self.plan).map_err(|error| files::failure(&path, error))?;
        files::write(&path, format!("{PLAN_HEADER}{text}"), Access::Owner)?;
        [HOSTS, CLIENTS].into_iter().try_for_each(|kind| self.retire(kind, &bundles))?;
        self.plan.hosts.iter().try_for_each(|host| self.write_host(host, &ca, etcd_ca.as_ref()))?;
        self.plan.clients.iter().try_for_each(|client| self.write_client(client, &ca))
    }

    fn signer(&self, name: &'static str, renews: bool) -> Result<Signer, Failure> {
        const ADVICE: &str = "Restore the directory `authority` from your backup.";
        let file = |extension: &str| self.authority().join(format!("{name}.{extension}"));
        let key = files::read(&file("key")).map_err(|failure| failure.with_advice(ADVICE))?;
        let authority = Authority::of_cluster(&String::from_utf8_lossy(&key));
        let authority = authority.map_err(|error| files::failure(&file("key"), error).with_advice(ADVICE))?;
        let trusted = pem::certificates(&file("pem"));
        let trusted =
            trusted.map_err(|error| Failure::new(Exit::Failed, error.to_string()).with_advice(ADVICE))?;
        if !trusted.iter().any(|certificate| authority.is_subject_of(certificate)) {
            let why = format!("has no certificate that `metactl init` wrote for {name}.key");
            return Err(files::failure(&file("pem"), why).with_advice(ADVICE));
        }
        Ok(Signer { authority, name, trusted: files::read_ca(&file("pem"))?, renews })
    }

    fn is_own_bundle(&self, path: &Path) -> bool {
        let Ok(Some(manifest)) = Manifest::read(path) else { return false };
        let expected = match &manifest.host {
            Some(host) => self.host_bundle(&host.name),
            None => self.client_bundle(&manifest.name),
        };
        manifest.cluster == self.plan.id && expected == path
    }

    fn require_own_or_unused(&self, bundle: &Path) -> Result<(), Failure> {
        // No file of a bundle is hidden, but an interrupted command leaves a hidden temporary file.
        let is_hidden = |entry: DirEntry| entry.file_name().as_encoded_bytes().starts_with(b".");
        let is_empty = bundle.read_dir().is_ok_and(|mut entries| entries.all(|it| it.is_ok_and(is_hidden)));
        if !files::is_taken(bundle) || is_empty || self.is_own_bundle(bundle) {
            return Ok(());
        }
        // A manifest that is damaged, or from a newer version, has a more exact error.
        Manifest::read(bundle)?;
        Err(refusal(
            format!(
                "nothing was changed: {} exists, but is not this cluster's bundle of that name",
                bundle.display()
            ),
            "Move it to another place, and run this command again.",
        ))
    }

    /// Moves the bundles that the description no longer has to `removed`, so that nobody installs them by mistake.
    fn retire(&self, kind: &str, wanted: &[PathBuf]) -> Result<(), Failure> {
        for entry in self.path.join(kind).read_dir().into_iter().flatten().flatten() {
            if !wanted.contains(&entry.path()) && self.is_own_bundle(&entry.path()) {
                let removed = self.path.join("removed");
                files::create_directory(&removed)?;
                let moved = std::fs::rename(entry.path(), files::old_name(&removed.join(entry.file_name())));
                moved.map_err(|error| files::failure(&entry.path(), error))?;
            }
        }
        Ok(())
    }

    fn write_host(&self, host: &Host, ca: &Signer, etcd_ca: Option<&Signer>) -> Result<(), Failure> {
        let (plan, bundle) = (&self.plan, self.host_bundle(&host.name));
        let mut manifest = Manifest::new(&plan.id, host.name.as_str());
        let peers =
            plan.hosts_of(Service::Etcd).filter(|peer| host.runs(Service::Etcd) && **peer != host.name);
        (manifest.etcd_peers, manifest.host) = (peers.cloned().collect(), Some(host.clone()));
        manifest.write(&bundle)?;
        let tls = bundle.join("tls");
        let valid_for = parse_validity(&plan.valid_for).map_err(usage_error)?;
        let subject =
            |file, identity| Subject { file, hosts: std::slice::from_ref(&host.name), identity, valid_for };
        self.write_client_files(
            &tls,
            &Subject { hosts: &[], ..subject("client", Some("viewer".to_owned())) },
            ca,
        )?;
        if let Some(etcd_ca) = etcd_ca.filter(|_| host.runs(Service::Etcd) || host.runs(Service::Replica)) {
            self.certify(&tls, &subject("etcd", None), etcd_ca)?;
        }
        if host.runs(Service::Replica) {
            self.certify(&tls, &subject("replica", Some("replica".to_owned())), ca)?;
        }
        if host.runs(Service::Datanode) {
            self.certify(&tls, &subject("datanode", host.node_id.map(|id| self.node_identity(id))), ca)?;
            files::write(&bundle.join(SWEEP_FILE), settings::render_sweep(), Access::Owner)?;
        }
        for name in files::list(&self.path.join(FILES))? {
            if host.runs(if name.starts_with("etcd") { Service::Replica } else { Service::Datanode }) {
                files::write(
                    &tls.join(&name),
                    files::read(&self.path.join(FILES).join(&name))?,
                    Access::Owner,
                )?;
            }
        }
        for service in [Service::Etcd, Service::Replica, Service::Datanode] {
            let path = bundle.join(service.settings_file());
            match host.runs(service) {
                true => files::write(&path, settings::render(plan, host, service), Access::Owner)?,
                false => files::remove(&path)?,
            }
        }
        Ok(())
    }

    fn write_client(&self, client: &Client, ca: &Signer) -> Result<(), Failure> {
        let (keyspace, mut hosts) = (client.keyspace.as_deref().unwrap_or_default(), client.hosts.clone());
        if client.role == Role::Sidecar {
            hosts.extend(HostName::parse_list(&[Identity::sidecar_host(keyspace)]).map_err(usage_error)?);
        }
        let identity = match client.role {
            Role::Operator => format!("operator/{}", client.name),
            Role::Viewer => "viewer".to_owned(),
            Role::Client => "frontend".to_owned(),
            Role::Datanode => self.node_identity(client.node_id.unwrap_or_default()),
            Role::Sidecar => format!("sidecar/{}/{keyspace}", self.cluster_id()),
        };
        let valid_for =
            parse_validity(client.valid_for.as_ref().unwrap_or(&self.plan.valid_for)).map_err(usage_error)?;
        let bundle = self.client_bundle(&client.name);
        let subject = Subject { file: "client", hosts: &hosts, identity: Some(identity), valid_for };
        Manifest::new(&self.plan.id, &client.name).write(&bundle)?;
        self.write_client_files(&bundle, &subject, ca)
    }

    fn node_identity(&self, id: u64) -> String {
        format!("datanode/{}/{id}", self.cluster_id())
    }

    fn cluster_id(&self) -> String {
        let cluster = self.plan.datanode.get("DATANODE_CLUSTER_ID").map(ToString::to_string);
        cluster.as_deref().map_or("0", |it| it.trim_matches('"')).to_owned()
    }

    /// Writes the files that `metasrv_settings::bundle` reads.
    fn write_client_files(
        &self,
        directory: &Path,
        subject: &Subject<'_>,
        ca: &Signer,
    ) -> Result<(), Failure> {
        files::create_directory(directory)?;
        self.certify(directory, subject, ca)?;
        match &self.plan.installation {
            Some(id) => files::write(&directory.join(INSTALLATION_FILE), format!("{id}\n"), Access::Owner)?,
            None => files::remove(&directory.join(INSTALLATION_FILE))?,
        }
        files::write(&directory.join(REPLICAS_FILE), settings::replicas(&self.plan) + "\n", Access::Owner)
    }

    /// Writes the trusted certificates, and makes sure that `subject` has a key and a certificate with its names.
    fn certify(&self, directory: &Path, subject: &Subject<'_>, signer: &Signer) -> Result<(), Failure> {
        let ca = directory.join(format!("{}.pem", signer.name));
        files::write(&ca, &signer.trusted, Access::Owner)?;
        let [certificate, key] = ["pem", "key"].map(|it| directory.join(format!("{}.{it}", subject.file)));
        let has_key = key.exists();
        if !has_key {
            files::write_key(&key, &generate_key().map_err(|error| files::failure(&key, error))?)?;
        }
        let own = Some(OwnCertificate { certificate: certificate.clone(), key: key.clone() });
        if has_key && !signer.renews && subject.is_named_in(&TlsFiles { ca, own }) {
            return Ok(());
        }
        let now = SystemTime::now();
        let wanted = CertificateSpec {
            name: subject.identity.as_deref().unwrap_or(subject.file),
            hosts: &subject.hosts.iter().map(ToString::to_string).collect::<Vec<_>>(),
            uris: &Vec::from_iter(subject.identity.iter().map(|name| Identity::uri(&self.plan.id, name))),
            valid: now - CLOCK_SKEW_MARGIN..now + subject.valid_for,
        };
        let issued = signer.authority.certify(&wanted, &String::from_utf8_lossy(&files::read(&key)?));
        files::write(&certificate, issued.map_err(|error| files::failure(&key, error))?, Access::Owner)
    }
}

impl Subject<'_> {
    /// Returns whether an existing certificate has these names. It may have expired: only a renewal extends it.
    fn is_named_in(&self, files: &TlsFiles) -> bool {
        let hosts = self.hosts.iter().map(|host| Some(host.as_str()));
        hosts.chain([None]).all(|host| {
            let used = CertificateUsage { host, is_client: true, name: self.identity.as_deref() };
            let faults = files.faults(&used, SystemTime::now());
            faults.is_ok_and(|faults| faults.iter().all(|fault| fault.kind == FaultKind::Time))
        })
    }
}

fn lock(path: &Path) -> Result<File, Failure> {
    let directory = File::open(path).map_err(|error| files::failure(path, error))?;
    match directory.try_lock() {
        Err(std::fs::TryLockError::WouldBlock) => Err(refusal(
            format!("another command is changing {}", path.display()),
            "Try again when it has finished.",
        )),
        // Some network file systems cannot lock a directory.
        _ => Ok(directory),
    }
}
