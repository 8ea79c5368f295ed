//! The Secrets that `metactl cert kubernetes init` prints, and whether the certificates in them are good for the names by which
//! their holders are reached.

use std::process::Command;

use metasrv_tls::{ClientTls, Clients, OwnCertificate, ServerTls, TlsFiles};
use serde_json::Value;

use super::object::{list, named, text};
use super::tools::output;
use crate::binaries::binary;

/// Returns the Secrets of a new installation, with their contents in `stringData`. Panics if the command fails.
pub fn made() -> Vec<Value> {
    let directory = tempfile::tempdir().expect("the temporary directory is writable");
    let mut metactl = Command::new(binary("metactl"));
    metactl.current_dir(directory.path()).args(["cert", "kubernetes", "init", "--datanodes", "3"]);
    let printed = output(&mut metactl, "").unwrap_or_else(|why| panic!("{why}"));
    list(&serde_json::from_str(&printed).expect("metactl prints JSON"), "/items").to_vec()
}

/// Shakes hands with the holder of this Secret's certificate, of which the files have these names, expecting each of these
/// hosts; says which it is not good for.
pub async fn unfit(objects: &[Value], secret: &str, files: [&str; 2], hosts: &[String]) -> Vec<String> {
    let directory = tempfile::tempdir().expect("the temporary directory is writable");
    let secret = named(objects, "Secret", secret).unwrap_or_else(|| panic!("there is no Secret {secret}"));
    let file = |name: &str| {
        let path = directory.path().join(name);
        let content = text(&secret["stringData"], &format!("/{name}"));
        std::fs::write(&path, content).expect("the temporary directory is writable");
        path
    };
    let [certificate, key] = files;
    let own = OwnCertificate { certificate: file(certificate), key: file(key) };
    let files = TlsFiles { ca: file("ca.crt"), own: Some(own) };
    let server = ServerTls::new(files.clone(), Clients::Required, b"h2").expect("usable files");
    let client = ClientTls::new(files).expect("usable files");
    let mut unfit = Vec::new();
    for host in hosts {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (connected, accepted) = tokio::join!(client.connect(host, near), server.accept(far));
        if let Err(error) = connected.map(drop).and(accepted.map(drop)) {
            unfit.push(format!("{host}: {error}"));
        }
    }
    unfit
}
