//! TLS settings of the reference datanode, for its connections to metasrv and for its own port.
//!
//! If the node has a certificate, its port also uses TLS, and by default requires a client certificate from a
//! trusted CA.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::SystemTime;

use metasrv_settings::{address, value};
use metasrv_tls::{CertificateUsage, ClientTls, Clients, ServerTls, TlsFiles};

use super::flags::{Reader, TLS_FILE_SETTINGS};

/// Values of `--tls-clients`: TLS with a client certificate, TLS without one, or plaintext.
const TLS_CLIENT_MODES: [&str; 3] = ["required", "none", "off"];

/// The node identity that the certificate is expected to name.
pub struct CertificateSubject<'a> {
    /// Cluster id, the namespace of the node id.
    pub cluster_id: Option<u64>,
    /// Id of this datanode.
    pub node_id: Option<u64>,
    /// The node's advertised `host:port`.
    pub host: Option<&'a str>,
}

/// The client and server TLS configuration of a datanode.
#[derive(Clone, Default)]
pub struct DatanodeTls {
    /// TLS for connections to metasrv. `None` means plaintext.
    pub client: Option<ClientTls>,
    /// TLS for the datanode's own port. `None` means plaintext.
    pub server: Option<ServerTls>,
    /// The files and the client policy of `server`, for a port with another protocol.
    pub port_settings: Option<(TlsFiles, Clients)>,
}

impl DatanodeTls {
    /// Loads the TLS files, and reports errors to `reader`. Given a `holder`, also validates the certificate
    /// as metasrv will. Those findings are only warnings, because peers may judge the certificate
    /// differently.
    pub fn read(reader: &mut Reader, holder: Option<&CertificateSubject<'_>>) -> DatanodeTls {
        let clients = reader.get("tls-clients", |text| {
            let switched = || value::boolean(text).ok().map(|is_on| if is_on { "required" } else { "off" });
            value::word(text, &TLS_CLIENT_MODES)
                .or_else(switched)
                .ok_or_else(|| "must be required, none or off".to_owned())
        });
        let path = |name: &str| reader.text(name).map(PathBuf::from);
        let files = match TlsFiles::from_paths(path("tls-ca"), path("tls-certificate"), path("tls-key")) {
            Ok(Some(files)) => files,
            Ok(None) => return DatanodeTls::default(),
            Err(missing) => {
                let rule = "must be set, because --tls-ca, --tls-certificate and --tls-key are used together";
                reader.report_problem(TLS_FILE_SETTINGS.get(missing).copied().unwrap_or_default(), rule);
                return DatanodeTls::default();
            }
        };
        let wanted = match clients {
            _ if files.own.is_none() => None,
            Some("required") => Some(Clients::Required),
            Some("none") => Some(Clients::None),
            _ => None,
        };
        let server = wanted.map(|clients| ServerTls::new(files.clone(), clients, b"h2")).transpose();
        let port_settings = wanted.map(|clients| (files.clone(), clients));
        let made = server.and_then(|server| {
            Ok(DatanodeTls { client: Some(ClientTls::new(files.clone())?), server, port_settings })
        });
        let secure = made.unwrap_or_else(|error| {
            reader.problems.push(format!("--tls-ca, --tls-certificate, --tls-key: {error}"));
            DatanodeTls::default()
        });
        if let (Some(_), Some(CertificateSubject { cluster_id: Some(cluster), node_id: Some(node), host })) =
            (&secure.client, holder)
        {
            let name = format!("datanode/{cluster}/{node}");
            let host = host.and_then(address::certified_host).filter(|_| secure.server.is_some());
            secure.server.iter().zip(host).for_each(|(server, host)| server.require_host(host));
            let used = CertificateUsage { host, is_client: true, name: Some(&name) };
            for fault in files.faults(&used, SystemTime::now()).unwrap_or_default() {
                reader.report_warning("tls-certificate", &fault.why);
            }
        }
        secure
    }

    /// Refuses a plaintext port that other machines can reach. `addrs` are those of the gRPC port and the HTTP port.
    pub fn check_exposure(&self, reader: &mut Reader, addrs: [Option<SocketAddr>; 2]) {
        let allows_plaintext = reader.get("allow-plaintext", value::boolean).unwrap_or(false);
        let (name, risk) = match addrs.map(|addr| addr.is_some_and(metasrv_tls::is_exposed)) {
            [true, _] => ("grpc-addr", "read and change all data"),
            [false, true] => ("http-addr", "read the metrics"),
            [false, false] => return,
        };
        match &self.port_settings {
            Some((_, Clients::None)) => {
                reader.report_warning("tls-clients", &format!("lets anyone who reaches --{name} {risk}"));
            }
            None if !allows_plaintext => {
                let rule = format!(
                    "is not a loopback address, and without TLS anyone who reaches it can {risk}. Set --tls-ca, \
                     --tls-certificate and --tls-key, and leave --tls-clients at required (docs/deploy/security.md). \
                     On a network that you trust, set --allow-plaintext or DATANODE_ALLOW_PLAINTEXT=true instead"
                );
                reader.report_problem(name, &rule);
            }
            _ => {}
        }
    }
}
