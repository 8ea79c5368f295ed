//! A scratch PostgreSQL server for unit tests. Needs the feature `testing`, and PostgreSQL's server programs.
//!
//! ```no_run
//! use datanode::fencing;
//! use datanode_postgres::Postgres;
//! use datanode_postgres::testing::{CONTRACT_SCHEMA, TestServer};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let server = TestServer::start()?;
//! let report = fencing::test_store(async || Postgres::connect(&server.url(), CONTRACT_SCHEMA).await.unwrap()).await?;
//! # Ok(())
//! # }
//! ```

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use datanode::fencing::TestedStore;
use datanode::shard::{KeyRange, Result};
use tempfile::TempDir;

use crate::{Postgres, Tx, in_range};

/// The table that `datanode::fencing::test_store` writes to.
pub const CONTRACT_SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS contract_pairs (key bytea PRIMARY KEY, value text NOT NULL)";

/// PostgreSQL refuses to run as root, so root runs it as `nobody`.
const NOBODY: u32 = 65_534;

const START_POLL: Duration = Duration::from_millis(10);
const START_POLLS: u32 = 6_000;

/// Runs the server until standard input closes, which also happens when the test's process dies. SIGQUIT stops it without a checkpoint.
const SUPERVISE: &str = r#""$@" & read _; kill -QUIT $! 2>/dev/null; wait"#;

impl TestedStore for Postgres {
    async fn put(tx: &Tx, key: &str, value: &str) -> Result<()> {
        let sql = "INSERT INTO contract_pairs VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = $2";
        tx.execute(sql, &[&key.as_bytes(), &value]).await.map(drop)
    }

    async fn scan(tx: &Tx, keys: &KeyRange) -> Result<Vec<(String, String)>> {
        let sql = format!(
            "SELECT convert_from(key, 'UTF8'), value FROM contract_pairs WHERE {}",
            in_range("key", keys)
        );
        Ok(tx.query(&sql, &[]).await?.iter().map(|row| (row.get(0), row.get(1))).collect())
    }
}

/// A PostgreSQL server in a temporary directory. Dropping it stops the server and deletes its data. Its methods block.
pub struct TestServer {
    supervisor: Option<Child>,
    programs: PathBuf,
    port: Option<u16>,
    directory: TempDir,
}

impl TestServer {
    /// Starts a server that listens only on a Unix socket. It takes about a second.
    ///
    /// # Errors
    /// PostgreSQL is not installed, or does not start.
    pub fn start() -> io::Result<TestServer> {
        TestServer::start_with(None, "")
    }

    /// Starts a server that also listens on `127.0.0.1:port`, with `settings` appended to `postgresql.conf`.
    ///
    /// # Errors
    /// As for [`TestServer::start`].
    pub fn start_with(port: Option<u16>, settings: &str) -> io::Result<TestServer> {
        let arguments =
            ["-D", "data", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"];
        TestServer::create("initdb", &arguments, port, settings)
    }

    /// Starts a standby from a base backup, on `127.0.0.1:port`. It replicates over a connection to `source`, which is the
    /// [URL](TestServer::url) of its primary or of a proxy in front of it. `SELECT pg_promote()` makes it a primary.
    ///
    /// # Errors
    /// As for [`TestServer::start`].
    pub fn start_standby(port: u16, source: &str) -> io::Result<TestServer> {
        let arguments =
            ["-D", "data", "-d", source, "--checkpoint=fast", "--no-sync", "--write-recovery-conf"];
        TestServer::create("pg_basebackup", &arguments, Some(port), "")
    }

    /// Runs the program that creates the directory `data`, and starts a server on it.
    fn create(
        program: &str,
        arguments: &[&str],
        port: Option<u16>,
        settings: &str,
    ) -> io::Result<TestServer> {
        let directory = tempfile::Builder::new().prefix("postgres-").tempdir()?;
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(directory.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let mut server = TestServer { supervisor: None, programs: find_programs()?, port, directory };
        // A directory on the PATH may have links to only some of the programs.
        let program_path = fs::canonicalize(server.programs.join("initdb"))?.with_file_name(program);
        let output = server.command(program_path).args(arguments).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!(
                "{program} failed: {}",
                String::from_utf8_lossy(&output.stderr)
            )));
        }
        let listen = port.map_or("listen_addresses = ''".to_owned(), |port| {
            format!("listen_addresses = '127.0.0.1'\nport = {port}")
        });
        let mut config =
            File::options().append(true).open(server.directory().join("data/postgresql.conf"))?;
        writeln!(
            config,
            "{listen}\nunix_socket_directories = '{}'\n{settings}",
            server.directory().display()
        )?;
        server.restart()?;
        Ok(server)
    }

    /// Returns a connection string for the superuser. It uses TCP if the server has a port.
    pub fn url(&self) -> String {
        match self.port {
            Some(port) => format!("postgres://postgres@127.0.0.1:{port}/postgres"),
            None => format!("host='{}' port=5432 user=postgres", self.directory().display()),
        }
    }

    /// Returns the directory that has `server.log`, and the server's files in `data`.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a command that runs in [`directory`](TestServer::directory) as the server's user.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command.current_dir(self.directory()).env_remove("PGPORT");
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Stops the server at once, without a checkpoint. Its next start runs crash recovery.
    pub fn crash(&mut self) {
        if let Some(mut supervisor) = self.supervisor.take() {
            // `wait` closes the standard input first.
            let _ = supervisor.wait();
        }
    }

    /// Crashes the server if it runs, starts it, and waits until it accepts connections.
    ///
    /// # Errors
    /// The server does not start. The error quotes its log.
    pub fn restart(&mut self) -> io::Result<()> {
        self.crash();
        let log_path = self.directory().join("server.log");
        let log = File::create(&log_path)?;
        let mut command = self.command("sh");
        command.args(["-c", SUPERVISE, "sh"]).arg(self.programs.join("postgres")).args(["-D", "data"]);
        self.supervisor = Some(command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?);
        for _ in 0..START_POLLS {
            let log = fs::read_to_string(&log_path)?;
            if log.contains("ready to accept") {
                return Ok(());
            } else if log.contains("FATAL") && !log.contains("the database system is") {
                break;
            }
            std::thread::park_timeout(START_POLL);
        }
        Err(io::Error::other(format!("PostgreSQL did not start:\n{}", fs::read_to_string(&log_path)?)))
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Returns the directory of `initdb` and `postgres`: one on the `PATH`, or Debian's newest.
fn find_programs() -> io::Result<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut debian: Vec<PathBuf> = versions.map(|version| version.path().join("bin")).collect();
    debian.sort();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain(debian.into_iter().rev());
    let found =
        directories.find(|directory| ["initdb", "postgres"].iter().all(|name| directory.join(name).exists()));
    found.ok_or_else(|| {
        io::Error::other(
            "initdb was not found; run `apt-get install postgresql`, or add its directory to PATH",
        )
    })
}
