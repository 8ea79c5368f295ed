//! The machine on which a host's bundle is installed: its directories, its programs and its systemd.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use metasrv_settings::bundle::HOST_DIRECTORY;
use tokio::process::Command;

use crate::exit::{Exit, Failure};
use crate::setup::plan::Service;
use crate::setup::{files, refusal};

/// The directories from which the units of the Debian package and of the tar archive read their settings.
const PACKAGE_SETTINGS: &str = "/etc/metasrv";
const ARCHIVE_SETTINGS: &str = "/usr/local/etc/metasrv";

/// Time limit of one program. A restart may take 30 s to stop the old process.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(90);

/// The places of the installed package.
pub struct Machine {
    /// The directory of the settings files.
    pub settings: PathBuf,
    /// The group of the user `metasrv`, which runs the services.
    pub group: u32,
    has_systemd: bool,
    programs: PathBuf,
}

impl Service {
    /// Returns the name of the service's systemd unit.
    pub fn unit(self) -> &'static str {
        match self {
            Service::Etcd => "metasrv-etcd",
            Service::Replica => "metasrv",
            Service::Datanode => "datanode",
        }
    }
}

impl Machine {
    /// Checks that the command runs as root, and that the package is installed.
    pub async fn inspect(has_systemd: bool) -> Result<Machine, Failure> {
        if !rustix::process::geteuid().is_root() {
            return Err(refusal("only root can install a host's bundle", "Run the command with sudo."));
        }
        let group =
            run(Command::new("id").args(["-g", "metasrv"])).await.ok().and_then(|id| id.trim().parse().ok());
        let group = group.ok_or_else(|| {
            refusal(
                "the user metasrv does not exist",
                "Install the package, or run: useradd --system --user-group metasrv",
            )
        })?;
        let mut settings = PACKAGE_SETTINGS;
        if has_systemd {
            let unit = run(Command::new("systemctl").args(["show", "--property=ExecStart", "metasrv"])).await;
            let unit = unit.map_err(|why| {
                refusal(format!("cannot use systemd: {why}"), "Without systemd, add --no-start.")
            })?;
            if !unit.contains("metasrv") {
                return Err(refusal(
                    "systemd has no unit metasrv",
                    "Install the package, and run: systemctl daemon-reload",
                ));
            }
            if unit.contains(ARCHIVE_SETTINGS) {
                settings = ARCHIVE_SETTINGS;
            }
        }
        let programs =
            std::env::current_exe().ok().and_then(|it| Some(it.parent()?.to_owned())).unwrap_or_default();
        Ok(Machine { settings: settings.into(), group, has_systemd, programs })
    }

    /// Creates the directories of the settings and the certificates, so that the services can enter them.
    pub fn create_directories(&self) -> Result<(), Failure> {
        self.provide_directory(Path::new(PACKAGE_SETTINGS), 0o755)?;
        self.provide_directory(&self.settings, 0o755)?;
        self.provide_directory(Path::new(HOST_DIRECTORY), 0o750)
    }

    /// Creates a directory with `mode`. An existing one changes only if the services could not enter it.
    pub fn provide_directory(&self, path: &Path, mode: u32) -> Result<(), Failure> {
        let search_bit = |group| if group == self.group { 0o010 } else { 0o001 };
        let mode = match path.metadata() {
            Ok(existing) if existing.mode() & search_bit(existing.gid()) != 0 => return Ok(()),
            Ok(existing) => existing.mode() | 0o050,
            Err(_) => mode,
        };
        std::fs::create_dir_all(path)
            .and_then(|()| chown(path, None, Some(self.group)))
            .and_then(|()| std::fs::set_permissions(path, Permissions::from_mode(mode)))
            .map_err(|error| files::failure(path, error))
    }

    /// Returns whether systemd runs `service`.
    pub async fn is_active(&self, service: Service) -> bool {
        self.has_systemd && self.systemctl(&["is-active", service.unit()]).await.is_ok()
    }

    /// Runs `systemctl`.
    pub async fn systemctl(&self, arguments: &[&str]) -> Result<(), Failure> {
        let done = run(Command::new("systemctl").args(arguments)).await.map(drop);
        done.map_err(|why| Failure::new(Exit::Failed, format!("systemctl {}: {why}", arguments.join(" "))))
    }

    /// Runs `metasrv` with the replica's settings.
    pub async fn run_metasrv(&self, arguments: &[&str]) -> Result<String, String> {
        let settings = self.settings.join(Service::Replica.settings_file());
        run(Command::new(self.programs.join("metasrv"))
            .env_clear()
            .args(arguments)
            .arg("--config")
            .arg(settings))
        .await
    }

    /// Runs `datanode` with only the variables in the file `variables`.
    pub async fn run_datanode(&self, variables: &Path, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new("/bin/sh");
        command.env_clear().args(["-ac", r#". "$0"; exec "$@""#]).arg(variables);
        run(command.arg(self.programs.join("datanode")).args(arguments)).await
    }
}

/// Runs a program to its end. Returns its standard output, or the reason for its failure.
pub async fn run(command: &mut Command) -> Result<String, String> {
    let output =
        tokio::time::timeout(PROGRAM_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output
        .map_err(|_| format!("no result within {PROGRAM_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())?;
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).trim().to_owned());
    if output.status.success() {
        return Ok(stdout);
    }
    let why = [stderr.trim_start_matches("error: "), &stdout].into_iter().find(|text| !text.is_empty());
    Err(why.map_or_else(|| output.status.to_string(), str::to_owned))
}
