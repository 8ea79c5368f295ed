//! A real nginx on 127.0.0.1. It runs without privileges, and keeps all its files in a temporary directory.

use std::path::Path;

use tempfile::TempDir;

use crate::console::Http;
use crate::ports::free_port;
use crate::process::Process;

/// The user and group `nobody`, as which nginx runs if the tests run as root.
const NOBODY: u32 = 65_534;

/// A running nginx, which is killed when dropped.
pub struct Nginx {
    /// The port on which nginx listens.
    pub port: u16,
    /// The only process of nginx.
    pub process: Process,
    _directory: TempDir,
}

impl Nginx {
    /// Returns the command that runs nginx.
    pub fn program() -> &'static str {
        if Path::new("/usr/sbin/nginx").exists() { "/usr/sbin/nginx" } else { "nginx" }
    }

    /// Starts nginx with `upstreams` in its `http` block and `locations` in its only server, and waits until it responds.
    pub async fn start(upstreams: &str, locations: &str) -> Nginx {
        // `nobody` may be unable to enter TMPDIR.
        let directory =
            tempfile::Builder::new().prefix("metasrv-nginx-").tempdir_in("/tmp").expect("a directory");
        let (prefix, port) = (directory.path(), free_port());
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};"));
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
             http {{ access_log off; {} {upstreams} server {{ listen 127.0.0.1:{port}; {locations} }} }}",
            temporary.join(" ")
        );
        std::fs::write(prefix.join("nginx.conf"), config).expect("the configuration is written");
        // A change of user clears the signal that ends nginx with its test, so setpriv sets it again.
        let mut arguments = vec!["--pdeathsig=KILL".to_owned()];
        if rustix::process::geteuid().is_root() {
            for path in [prefix, &prefix.join("nginx.conf")] {
                std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).expect("root changes an owner");
            }
            arguments.extend([
                format!("--reuid={NOBODY}"),
                format!("--regid={NOBODY}"),
                "--clear-groups".to_owned(),
            ]);
        }
        arguments.extend(
            [Nginx::program(), "-p", &prefix.to_string_lossy(), "-c", "nginx.conf"].map(str::to_owned),
        );
        let process = Process::start("nginx", "setpriv".as_ref(), arguments, prefix);
        let nginx = Nginx { port, process, _directory: directory };
        nginx.client().send("GET", "/", String::new()).await;
        nginx
    }

    /// Returns a client that sends its requests to this nginx.
    pub fn client(&self) -> Http {
        Http::at(&format!("127.0.0.1:{}", self.port))
    }
}
