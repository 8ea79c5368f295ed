//! The Secrets that `deploy/kubernetes/dev-secrets.sh` makes, as objects with their contents in `stringData`; and whether the
//! certificates in them are good for the names by which their holders are reached.

use std::path::Path;
use std::process::Command;

use metasrv_tls::{ClientTls, Clients, OwnCertificate, ServerTls, TlsFiles};
use serde_json::Value;

use super::object::{named, text};
use super::tools::{output, tool, top};
use crate::binaries::binary;

/// Contents are in base 64 there.
const READABLE: &str = "\
import base64, json, sys, yaml
docs = [doc for doc in yaml.safe_load_all(sys.stdin) if doc]
for doc in docs:
    if doc['kind'] == 'Secret':
        doc['stringData'] = {name: base64.b64decode(data).decode() for name, data in doc.pop('data').items()}
print(json.dumps(docs))";

/// They, and the namespace that they are in. Panics where the script fails.
pub fn made() -> Vec<Value> {
    let beside = |path: &Path| path.parent().expect("a program is in a directory").display().to_string();
    let path =
        [beside(&binary("metactl")), beside(&tool("kubectl")), std::env::var("PATH").unwrap_or_default()];
    let mut script = Command::new("sh");
    script.arg(top().join("deploy/kubernetes/dev-secrets.sh")).env("PATH", path.join(":"));
    let yaml = output(&mut script, "").unwrap_or_else(|why| panic!("{why}"));
    let json = output(Command::new(tool("python3")).args(["-c", READABLE]), &yaml);
    serde_json::from_str(&json.unwrap_or_else(|why| panic!("{why}"))).expect("Python writes JSON")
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
