//! One replica with the certificates of `metactl init`, for sidecars that talk mutual TLS.

use std::path::Path;

use tempfile::TempDir;

use crate::etcd::Etcd;
use crate::metactl::{self, Run};
use crate::ports::free_port;
use crate::replica::Replica;

/// The running cluster.
pub struct SecuredSite {
    replica: Replica,
    _etcd: Etcd,
    directory: TempDir,
}

impl SecuredSite {
    /// Starts etcd and the replica, in fencing mode.
    ///
    /// # Errors
    /// A command has failed.
    pub async fn start() -> Result<SecuredSite, String> {
        let directory = crate::machine::disks()?;
        let (etcd, tls) = (Etcd::start(1, directory.path()).await, "cluster/hosts/127.0.0.1/tls");
        let flags = format!(
            "--etcd-endpoints {} --initial-fencing on --tls-ca {tls}/ca.pem --tls-certificate {tls}/replica.pem --tls-key {tls}/replica.key",
            etcd.endpoints().join(",")
        );
        let replica = Replica::new("metasrv", flags.split(' ').map(str::to_owned).collect());
        let mut site = SecuredSite { replica, _etcd: etcd, directory };
        site.run("init --hosts 127.0.0.1").await?;
        site.replica.start(site.directory.path());
        site.command("wait --for leader --timeout 25s").await?;
        Ok(site)
    }

    /// Returns the directory for the files of a test.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    fn flags(&self, client: &str) -> String {
        format!(
            "--metasrv {} --bundle {}/cluster/clients/{client}",
            self.replica.addr(),
            self.directory().display()
        )
    }

    /// Issues a certificate for the sidecars of a keyspace, and returns their flags.
    ///
    /// # Errors
    /// The command has failed.
    pub async fn enrol(&self, keyspace: &str) -> Result<String, String> {
        self.run(&format!("cert issue {keyspace} --role sidecar --keyspace {keyspace}")).await?;
        Ok(self.flags(keyspace))
    }

    async fn run(&self, line: &str) -> Result<Run, String> {
        let mut command = metactl::command(line);
        command.current_dir(self.directory());
        let run = metactl::run(command).await;
        if run.code == 0 { Ok(run) } else { Err(format!("metactl {line}: {}{}", run.data, run.said)) }
    }

    /// Runs a command of `metactl` as the operator.
    ///
    /// # Errors
    /// Returns the output of `metactl` if the command exits with a code other than 0.
    pub async fn command(&self, line: &str) -> Result<Run, String> {
        self.run(&format!("{line} {}", self.flags("admin"))).await
    }
}

/// Returns a free address for `--public-addr`, and the flag with it.
pub fn public_addr() -> (String, String) {
    let addr = format!("127.0.0.1:{}", free_port());
    (addr.clone(), format!("--public-addr {addr}"))
}
