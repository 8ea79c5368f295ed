//! TLS of the reference datanode: its way to metasrv, and its own port.
//!
//! With a certificate of its own, its port takes TLS as well, and whoever connects needs a certificate of one of the
//! authorities. What the holder is does not matter: this port stands in for an embedder's, which has its own rules.

use std::path::PathBuf;
use std::time::SystemTime;

use metasrv_settings::{address, value};
use metasrv_tls::{ClientTls, Clients, ServerTls, TlsFiles, Use};

use super::flags::Reader;

/// Who may connect to this node's own port, where it has a certificate: who has one too, everybody who speaks TLS, or everybody
/// without.
const CLIENTS: [&str; 3] = ["required", "none", "off"];

/// Whose certificate it is.
pub struct Holder<'a> {
    /// The namespace of its id.
    pub cluster_id: Option<u64>,
    /// Its id.
    pub node_id: Option<u64>,
    /// host:port as others reach it.
    pub host: Option<&'a str>,
}

/// What follows from the settings.
#[derive(Clone, Default)]
pub struct Secure {
    /// The way to metasrv.
    pub client: Option<ClientTls>,
    /// The port.
    pub server: Option<ServerTls>,
}

impl Secure {
    /// Reads the files, and looks at the certificate as metasrv will, where its holder is known. What is wrong is put to the reader;
    /// what metasrv or others will refuse is a warning, since they may see it otherwise.
    pub fn of(reader: &mut Reader, holder: Option<&Holder<'_>>) -> Secure {
        let clients = reader.get("tls-clients", |text| {
            value::word(text, &CLIENTS).ok_or_else(|| "must be required, none or off".to_owned())
        });
        let path = |name: &str| reader.text(name).map(PathBuf::from);
        let files = match TlsFiles::of(path("tls-ca"), path("tls-certificate"), path("tls-key")) {
            Ok(Some(files)) => files,
            Ok(None) => return Secure::default(),
            Err(missing) => {
                let names = ["tls-ca", "tls-certificate", "tls-key"];
                let rule = "must be set: --tls-ca, --tls-certificate and --tls-key belong together";
                reader.wrong(names.get(missing).copied().unwrap_or_default(), rule);
                return Secure::default();
            }
        };
        let wanted = match clients {
            _ if files.own.is_none() => None,
            Some("required") => Some(Clients::Required),
            Some("none") => Some(Clients::None),
            _ => None,
        };
        let server = wanted.map(|clients| ServerTls::new(files.clone(), clients, b"h2")).transpose();
        let made =
            server.and_then(|server| Ok(Secure { client: Some(ClientTls::new(files.clone())?), server }));
        let secure = made.unwrap_or_else(|error| {
            reader.problems.push(format!("--tls-ca, --tls-certificate, --tls-key: {error}"));
            Secure::default()
        });
        if let (Some(_), Some(Holder { cluster_id: Some(cluster), node_id: Some(node), host })) =
            (&secure.client, holder)
        {
            let name = format!("datanode/{cluster}/{node}");
            let host = host.and_then(address::certified_host).filter(|_| secure.server.is_some());
            let used = Use { host, is_client: true, name: Some(&name) };
            for fault in files.faults(&used, SystemTime::now()).unwrap_or_default() {
                reader.doubtful("tls-certificate", &fault.why);
            }
        }
        secure
    }
}
