//! Installs etcd's program, and decides how this host's member starts.
//!
//! A member with data resumes. One without joins the cluster that its peers run, in place of any lost member. If the
//! peers run none, it forms a new cluster with them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_proto::admin::EtcdMember;
use metasrv_settings::shell::quote;
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::{membership, version};
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::StoreError;
use metasrv_tls::{ClientTls, Dialer};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::checks::tls_files;
use super::machine::{Machine, run};
use crate::cli::InstallArgs;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;
use crate::setup::files::{self, Access};
use crate::setup::host_name::HostName;
use crate::setup::manifest::Manifest;
use crate::setup::plan::{Host, Service};
use crate::setup::refusal;
use crate::setup::settings::{ETCD_CLIENT_PORT, ETCD_DATA, ETCD_PEER_PORT, etcd_url};

/// The directory of the program, as in the systemd unit.
const PROGRAM_DIRECTORY: &str = "/usr/local/lib/metasrv";

/// Name of the file whose variables override `etcd.env` until the member has joined.
const JOIN_FILE: &str = "etcd-join.env";

const GET_ETCD: &str =
    "Pass a current etcd server as --etcd FILE. docs/deploy/etcd.md says where to get one.";

/// Interval between attempts. etcd refuses a change of members for five seconds after a member has connected.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for connecting to a member's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the program to install, after checking its version. Returns `None` if it is installed already.
pub async fn find_program(args: &InstallArgs) -> Result<Option<PathBuf>, Failure> {
    let installed = files::read_if_exists(&Path::new(PROGRAM_DIRECTORY).join("etcd"))?;
    let path = match &args.etcd {
        // Without a slash, the name would be looked up on the PATH.
        Some(path) => Path::new(".").join(path),
        None if installed.is_some() => return Ok(None),
        None => {
            let directories = std::env::var_os("PATH").unwrap_or_default();
            let found = std::env::split_paths(&directories).map(|it| it.join("etcd")).find(|it| it.is_file());
            found.ok_or_else(|| {
                refusal("this host runs a member of etcd, but the package has no etcd", GET_ETCD)
            })?
        }
    };
    let unusable = |why| refusal(format!("{} is no etcd server: {why}", path.display()), GET_ETCD);
    let found = version_of(&path).await.map_err(unusable)?;
    if installed == Some(files::read(&path)?) {
        return Ok(None);
    }
    if has_data()
        && let Some(present) = release(None).await
    {
        require_adjacent(present, &found)?;
    }
    match version::known_bugs(&found) {
        Some(bugs) if !args.allow_old_etcd => Err(refusal(
            format!("etcd {found} has known bugs: {bugs}"),
            format!("{GET_ETCD} For a trial, add --allow-old-etcd."),
        )),
        _ => Ok(Some(path)),
    }
}

/// Returns the major and minor version of `program`, or else of the installed program.
pub async fn release(program: Option<&Path>) -> Option<(u64, u64)> {
    let installed = Path::new(PROGRAM_DIRECTORY).join("etcd");
    parse_release(&version_of(program.unwrap_or(&installed)).await.ok()?)
}

async fn version_of(program: &Path) -> Result<String, String> {
    let output = run(Command::new(program).arg("--version")).await?;
    let found = output.lines().find_map(|line| line.strip_prefix("etcd Version:"));
    Ok(found.ok_or("--version prints no `etcd Version`")?.trim().to_owned())
}

fn parse_release(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Refuses a version that skips a minor release. A member could not open its data, or rejoin its cluster.
fn require_adjacent((major, minor): (u64, u64), version: &str) -> Result<(), Failure> {
    match parse_release(version) {
        Some(new) if new.0 == major && new.1.abs_diff(minor) > 1 => {
            let next = if new.1 > minor { minor + 1 } else { minor - 1 };
            Err(refusal(
                format!("this host runs etcd {major}.{minor}, and etcd {version} would skip a minor release"),
                format!("First install etcd {major}.{next} on every host, with --etcd FILE."),
            ))
        }
        _ => Ok(()),
    }
}

fn has_data() -> bool {
    Path::new(ETCD_DATA).join("member/wal").exists()
}

/// Copies the program to where the systemd unit runs it.
pub fn install_program(program: &Path, machine: &Machine) -> Result<(), Failure> {
    let directory = Path::new(PROGRAM_DIRECTORY);
    machine.provide_directory(directory, 0o755)?;
    files::write(&directory.join("etcd"), files::read(program)?, Access::Program)
}

/// How a member starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// From its own data.
    Resume,
    /// As a new member of a running cluster.
    Join,
    /// As a member of a new cluster.
    Form,
}

/// The next step of a join.
#[derive(PartialEq, Eq, Debug)]
enum JoinStep<'a> {
    /// A member that this one replaces still serves.
    Refuse(&'a EtcdMember),
    Remove(&'a EtcdMember),
    Add,
    Start,
}

/// This host's member of etcd.
pub struct Member<'a> {
    host: &'a Host,
    peers: &'a [HostName],
    dialer: Dialer,
    keys: Keys,
}

impl<'a> Member<'a> {
    /// Prepares connections with the certificates in the bundle's directory `tls`.
    pub fn new(manifest: &'a Manifest, host: &'a Host, tls: &Path) -> Result<Member<'a>, Failure> {
        let tls = ClientTls::to_etcd(tls_files(tls, "etcd-ca", "etcd"))
            .map_err(|error| files::failure(tls, error))?;
        // The probes may read any key.
        let keys = Keys::new("/metasrv");
        Ok(Member { host, peers: &manifest.etcd_peers, dialer: Dialer::default().secured(Some(tls)), keys })
    }

    fn cluster(&self) -> Members {
        let endpoints = self.peers.iter().map(|peer| etcd_url(peer, ETCD_CLIENT_PORT)).collect();
        Members { endpoints, dialer: self.dialer.clone(), ..Members::default() }
    }

    /// Lists the members through the peers. The first attempt may spend its time on a dead one.
    async fn list(&self) -> Result<Vec<EtcdMember>, StoreError> {
        let cluster = self.cluster();
        match membership::list(&cluster, &self.keys).await {
            Err(_) => membership::list(&cluster, &self.keys).await,
            listed => listed,
        }
    }

    fn peer_url(&self) -> String {
        etcd_url(&self.host.name, ETCD_PEER_PORT)
    }

    /// Decides how the member starts. Changes nothing. `restarts` means that a running member will be restarted.
    pub async fn plan_start(
        &self,
        args: &InstallArgs,
        machine: &Machine,
        restarts: bool,
    ) -> Result<Start, Failure> {
        let is_active = machine.is_active(Service::Etcd).await;
        // A failed first start leaves other directories behind, but no log.
        if has_data() {
            if restarts && is_active {
                self.require_other_members().await?;
            }
            return Ok(Start::Resume);
        }
        for port in [ETCD_CLIENT_PORT, ETCD_PEER_PORT] {
            if !is_active && std::net::TcpListener::bind(("0.0.0.0", port)).is_err() {
                return Err(refusal(
                    format!("port {port} is in use, probably by another etcd"),
                    "Stop it. For Debian's package etcd-server, run: systemctl disable --now etcd",
                ));
            }
        }
        match self.list().await {
            Ok(members) => match self.next_step(&members) {
                JoinStep::Refuse(old) => Err(still_serves(old)),
                _ => Ok(Start::Join),
            },
            Err(error) if error.to_string().to_lowercase().contains("certificate") => Err(refusal(
                format!("the other hosts run an etcd that does not fit this bundle: {error}"),
                "All hosts need bundles from the same directory of `metactl init`.",
            )),
            Err(error) if self.host.joins_etcd && !args.new_etcd => Err(Failure::new(
                Exit::Unreachable,
                format!("this host must join the running etcd, but no member responds: {error}"),
            )
            .with_advice(
                "Open ports 2379 and 2380 between the hosts. If etcd is lost, see docs/operate/backup.md.",
            )),
            Err(_) => Ok(Start::Form),
        }
    }

    /// Refuses a restart that would cost etcd its quorum.
    async fn require_other_members(&self) -> Result<(), Failure> {
        // A cluster that does not respond has no quorum to lose.
        let members = self.list().await.unwrap_or_default();
        let serving = members.iter().filter(|it| it.problem.is_empty());
        let (own, others): (Vec<_>, Vec<_>) = serving.partition(|it| it.peer_urls.contains(&self.peer_url()));
        if !own.is_empty() && others.len() <= members.len() / 2 {
            return Err(refusal(
                "this bundle restarts the etcd member, which would stop etcd while another member is down",
                "Repair or replace that member first. `metactl doctor` names it.",
            ));
        }
        Ok(())
    }

    fn next_step<'m>(&self, members: &'m [EtcdMember]) -> JoinStep<'m> {
        let is_at =
            |member: &EtcdMember, host: &HostName| member.peer_urls.contains(&etcd_url(host, ETCD_PEER_PORT));
        // A replaced name may since have been given to another host.
        let lost = || self.host.replaces.iter().filter(|old| !self.peers.contains(old));
        // A member that has started once cannot return without its data.
        let is_lost = |it: &&EtcdMember| {
            lost().any(|old| is_at(it, old)) || (is_at(it, &self.host.name) && !it.client_urls.is_empty())
        };
        match members.iter().find(is_lost) {
            Some(old) if old.problem.is_empty() => JoinStep::Refuse(old),
            Some(old) => JoinStep::Remove(old),
            None if members.iter().any(|it| is_at(it, &self.host.name)) => JoinStep::Start,
            None => JoinStep::Add,
        }
    }

    /// For a join, changes the cluster's members, and writes the variables with which this member starts.
    pub async fn prepare(&self, start: Start, machine: &Machine, deadline: Instant) -> Result<(), Failure> {
        let path = machine.settings.join(JOIN_FILE);
        if start != Start::Join {
            return files::remove(&path);
        }
        let entries = self.join(deadline).await?.into_iter().flat_map(|member| {
            let name = match member.name {
                _ if member.peer_urls.contains(&self.peer_url()) => self.host.name.label(),
                name if name.is_empty() => format!("{:x}", member.id),
                name => name,
            };
            member.peer_urls.into_iter().map(move |url| format!("{name}={url}"))
        });
        let cluster = quote(&entries.collect::<Vec<_>>().join(","));
        files::write(
            &path,
            format!("ETCD_INITIAL_CLUSTER={cluster}\nETCD_INITIAL_CLUSTER_STATE=existing\n"),
            Access::Owner,
        )
    }

    /// Returns the members once they include this one. Each step follows from a new list, so a lost response is harmless.
    async fn join(&self, deadline: Instant) -> Result<Vec<EtcdMember>, Failure> {
        loop {
            let changed = match self.list().await {
                Err(error) => Err(error),
                Ok(members) => match self.next_step(&members) {
                    JoinStep::Start => return Ok(members),
                    JoinStep::Refuse(old) => return Err(still_serves(old)),
                    JoinStep::Add => membership::add(&self.cluster(), &self.peer_url()).await,
                    JoinStep::Remove(old) => {
                        membership::remove(&self.cluster(), old.id).await.inspect(|()| {
                            print_stderr(&format!(
                                "removed the lost etcd member {}",
                                old.peer_urls.join(",")
                            ));
                        })
                    }
                },
            };
            if let Err(error) = changed {
                if Instant::now() >= deadline {
                    return Err(Failure::new(Exit::TimedOut, format!("cannot join etcd: {error}")).with_advice(
                        "All other members must be running. If most are lost, see docs/operate/backup.md.",
                    ));
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Deletes the variables of a finished join. A later new cluster must not start with them.
    pub fn forget_join(machine: &Machine) -> Result<(), Failure> {
        files::remove(&machine.settings.join(JOIN_FILE))
    }

    /// Fails unless the member serves a read, which needs a quorum.
    pub async fn probe(&self) -> Result<(), String> {
        let probed =
            membership::probe(&self.cluster(), &self.keys, &etcd_url(&self.host.name, ETCD_CLIENT_PORT))
                .await;
        probed.map(drop).map_err(|error| error.to_string())
    }

    /// Fails unless the member listens.
    pub async fn listens(&self) -> Result<(), String> {
        let connected = TcpStream::connect(("127.0.0.1", ETCD_PEER_PORT)).await;
        connected.map(drop).map_err(|error| format!("port {ETCD_PEER_PORT}: {error}"))
    }

    /// Returns the peers that do not listen, if the others are too few for a quorum.
    pub async fn awaited_peers(&self) -> Vec<&HostName> {
        let mut absent = Vec::new();
        for peer in self.peers {
            if !matches!(
                timeout(CONNECT_TIMEOUT, TcpStream::connect(peer.at(ETCD_PEER_PORT))).await,
                Ok(Ok(_))
            ) {
                absent.push(peer);
            }
        }
        if absent.len() > self.peers.len() / 2 { absent } else { Vec::new() }
    }
}

fn still_serves(old: &EtcdMember) -> Failure {
    refusal(
        format!("this host would replace the etcd member {}, which is still running", old.name),
        "Shut the old machine down for good, and run this command again.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> HostName {
        HostName::try_from(text.to_owned()).unwrap()
    }

    fn listed(host: &str, has_started: bool, problem: &str) -> EtcdMember {
        EtcdMember {
            peer_urls: vec![etcd_url(&name(host), ETCD_PEER_PORT)],
            client_urls: Vec::from_iter(has_started.then(|| etcd_url(&name(host), ETCD_CLIENT_PORT))),
            problem: problem.to_owned(),
            ..EtcdMember::default()
        }
    }

    #[test]
    fn an_upgrade_skips_no_minor_release() {
        for (version, is_accepted) in [
            ("3.3.27", false),
            ("3.4.42", true),
            ("3.5.36", true),
            ("3.6.9", true),
            ("3.7.0-rc.0", false),
            ("next", true),
        ] {
            assert_eq!(require_adjacent((3, 5), version).is_ok(), is_accepted, "{version}");
        }
    }

    #[test]
    fn a_join_removes_only_the_dead_members_that_it_replaces() {
        let host = Host { replaces: vec![name("old"), name("reused")], ..Host::new(name("new")) };
        let peers = [name("peer"), name("reused")];
        let member = Member { host: &host, peers: &peers, dialer: Dialer::default(), keys: Keys::new("/a") };
        let with = |one| [listed("peer", true, "down"), listed("reused", true, "down"), one];
        for lost in ["old", "new"] {
            let (dead, alive) = (with(listed(lost, true, "down")), with(listed(lost, true, "")));
            assert_eq!(member.next_step(&dead), JoinStep::Remove(&dead[2]));
            assert_eq!(member.next_step(&alive), JoinStep::Refuse(&alive[2]));
        }
        assert_eq!(member.next_step(&with(listed("other", true, ""))), JoinStep::Add);
        assert_eq!(member.next_step(&with(listed("new", false, "never started"))), JoinStep::Start);
    }
}
