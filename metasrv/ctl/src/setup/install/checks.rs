//! Checks a bundle before it is installed: its machine, its certificates and its settings.

use std::net::UdpSocket;
use std::path::Path;
use std::time::SystemTime;

use metasrv_base::config;
use metasrv_base::config::setting::Flags;
use metasrv_settings::bundle::HOST_DIRECTORY;
use metasrv_tls::{CertificateUsage, ClientTls, OwnCertificate, TlsFiles};

use super::SettingsFile;
use super::machine::Machine;
use crate::exit::{Exit, Failure};
use crate::output::print_warnings;
use crate::setup::files::{self, Access};
use crate::setup::host_name::HostName;
use crate::setup::plan::{Host, Service};
use crate::setup::refusal;

/// Fails unless `host` resolves to an address of this machine. Two machines with one bundle would displace each other.
pub async fn require_this_machine(host: &HostName) -> Result<(), Failure> {
    let why = match metasrv_tls::resolve::host(host.as_str(), 0).await {
        Ok(addresses) if addresses.iter().any(|addr| UdpSocket::bind(addr).is_ok()) => return Ok(()),
        Ok(_) => "which is not an address of this machine".to_owned(),
        Err(error) => format!("whose name cannot be resolved: {error}"),
    };
    Err(refusal(
        format!("this bundle is for {host}, {why}"),
        "Install this machine's own bundle, or correct the name in DNS. Behind NAT, add --any-host.",
    ))
}

/// Returns the paths of a certificate, its key and its CA, given their names without extension.
pub fn tls_files(directory: &Path, ca: &str, name: &str) -> TlsFiles {
    let [certificate, key] = ["pem", "key"].map(|extension| directory.join(format!("{name}.{extension}")));
    TlsFiles { ca: directory.join(format!("{ca}.pem")), own: Some(OwnCertificate { certificate, key }) }
}

/// Fails if peers would reject a certificate, or it does not match its key.
pub fn certificate(
    directory: &Path,
    ca: &str,
    name: &str,
    used: &CertificateUsage<'_>,
) -> Result<(), Failure> {
    let files = tls_files(directory, ca, name);
    let faults = ClientTls::new(files.clone()).and_then(|_| files.faults(used, SystemTime::now()));
    let why = match faults.map(|faults| faults.into_iter().next()) {
        Ok(None) => return Ok(()),
        Ok(Some(fault)) => fault.why,
        Err(error) => format!("cannot be used: {error}"),
    };
    Err(refusal(
        format!("nothing was changed: {} {why}", directory.join(format!("{name}.pem")).display()),
        "Copy the whole bundle again. If the certificate has expired, run `metactl cert renew` first.",
    ))
}

/// Checks the certificates of a host's services.
pub fn certificates(tls: &Path, host: &Host) -> Result<(), Failure> {
    let client = CertificateUsage { is_client: true, ..CertificateUsage::default() };
    certificate(tls, "ca", "client", &client)?;
    let server = CertificateUsage { host: Some(host.name.as_str()), ..client };
    host.services.iter().try_for_each(|service| match service {
        Service::Etcd => certificate(tls, "etcd-ca", "etcd", &server),
        Service::Replica => certificate(tls, "ca", "replica", &server),
        Service::Datanode => certificate(tls, "ca", "datanode", &server),
    })
}

/// Checks changed settings: those of a replica as it would, and those of a datanode against the S3 server.
pub async fn settings(file: &SettingsFile, tls: &Path, machine: &Machine) -> Result<(), Failure> {
    if !file.needs_restart || file.service == Service::Etcd {
        return Ok(());
    }
    // The certificates are not installed yet. A link gives those of the bundle a path that needs no quoting.
    let scratch = tempfile::tempdir().map_err(|error| files::failure(&std::env::temp_dir(), error))?;
    let (link, path) = (scratch.path().join("tls"), scratch.path().join(file.service.settings_file()));
    let linked = std::path::absolute(tls).and_then(|tls| std::os::unix::fs::symlink(tls, &link));
    linked.map_err(|error| files::failure(&link, error))?;
    let text = files::list(tls)?.iter().fold(file.merged.clone(), |text, name| {
        text.replace(&format!("{HOST_DIRECTORY}/{name}"), &link.join(name).to_string_lossy())
    });
    files::write(&path, text, Access::Owner)?;
    let checked = match file.service {
        Service::Datanode => machine.run_datanode(&path, &["storage", "check"]).await.map(drop),
        _ => {
            let loaded = config::load(&Flags { config: Some(path.clone()), ..Flags::default() }, []);
            print_warnings(&loaded.warnings.iter().map(ToString::to_string).collect::<Vec<_>>());
            loaded.config.map(drop).map_err(|problems| problems.to_string())
        }
    };
    checked.map_err(|why| {
        let name = file.service.settings_file();
        let why = why.replace(&*path.to_string_lossy(), name);
        Failure::new(Exit::Failed, format!("nothing was changed, because {name} does not work: {why}"))
            .with_advice("If a setting is wrong, correct it in cluster.toml, run `metactl host update`, and copy the bundle again.")
    })
}
