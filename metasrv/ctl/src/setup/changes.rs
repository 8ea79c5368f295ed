//! `metactl host`, `cert issue` and `cert renew`: change a cluster's description, and write its bundles again.

use std::collections::BTreeSet;
use std::path::Path;

use metasrv_base::format::unknown_name;
use metasrv_settings::shell::quote_path;

use super::directory::Directory;
use super::host_name::HostName;
use super::plan::{Client, Host, Plan, Role, Service};
use super::{refusal, usage_error};
use crate::cli::{HostCommand, HostsArgs, IssueArgs};
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

const INSTALL_ALL: &str = "Install the bundles on one host at a time, and give the clients theirs.";

/// Runs a `host` subcommand.
pub fn change_hosts(command: &HostCommand) -> Result<(), Failure> {
    let path = match command {
        HostCommand::Add(args) | HostCommand::Remove(args) => &args.cluster.directory,
        HostCommand::Replace { cluster, .. } | HostCommand::Update(cluster) => &cluster.directory,
    };
    let mut directory = Directory::open(path)?;
    let addresses =
        |plan: &Plan| [Service::Etcd, Service::Replica].map(|it| Vec::from_iter(plan.hosts_of(it).cloned()));
    let before = addresses(&directory.plan);
    let changed = match command {
        HostCommand::Add(args) => add(&mut directory.plan, args)?,
        HostCommand::Remove(args) => remove(&mut directory.plan, args)?,
        HostCommand::Replace { host, with, .. } => vec![replace(&mut directory.plan, host, with.as_deref())?],
        HostCommand::Update(_) => Vec::new(),
    };
    directory.save(false)?;
    for host in &changed {
        let bundle = directory.host_bundle(host);
        print_stderr(&match bundle.exists() {
            true => format!(
                "wrote {}. Copy it to {host}, and run there: metactl install BUNDLE",
                bundle.display()
            ),
            false => format!("removed {host}. Stop its services, if they still run."),
        });
    }
    if changed.is_empty() {
        print_stderr(&format!("wrote all bundles. {INSTALL_ALL}"));
    } else if addresses(&directory.plan) != before {
        print_stderr(&format!("The addresses in all other bundles have changed too. {INSTALL_ALL}"));
    }
    Ok(())
}

fn add(plan: &mut Plan, args: &HostsArgs) -> Result<Vec<HostName>, Failure> {
    let names = HostName::parse_list(&args.hosts).map_err(usage_error)?;
    let default = if plan.has_storage() { Service::Datanode } else { Service::Replica };
    let services: BTreeSet<Service> =
        if args.services.is_empty() { [default].into() } else { args.services.iter().copied().collect() };
    for name in &names {
        if plan.hosts.iter().all(|host| host.name != *name) {
            plan.hosts.push(Host::new(name.clone()));
        }
        let host = find(plan, name)?;
        if host.services.is_superset(&services) {
            return Err(refusal(
                format!("{name} is already a host with these services"),
                format!("If its machine is lost, run: metactl host replace {name}"),
            ));
        }
        host.joins_etcd |= services.contains(&Service::Etcd);
        host.services.extend(&services);
    }
    Ok(names)
}

fn remove(plan: &mut Plan, args: &HostsArgs) -> Result<Vec<HostName>, Failure> {
    let names = HostName::parse_list(&args.hosts).map_err(usage_error)?;
    for name in &names {
        let host = find(plan, name)?;
        let is_removed = |service: &Service| args.services.is_empty() || args.services.contains(service);
        if host.runs(Service::Etcd) && is_removed(&Service::Etcd) {
            return Err(refusal(
                format!("{name} runs a member of etcd, which can only be replaced"),
                format!("Run `metactl host replace {name} --with HOST`, or name other --services."),
            ));
        }
        host.services.retain(|service| !is_removed(service));
        host.node_id = host.node_id.filter(|_| host.services.contains(&Service::Datanode));
    }
    plan.hosts.retain(|host| !host.services.is_empty());
    Ok(names)
}

/// Gives the services and the datanode id of a lost host to a new machine. Returns that machine's name.
fn replace(plan: &mut Plan, lost: &str, with: Option<&str>) -> Result<HostName, Failure> {
    let parse = |text: &str| HostName::try_from(text.to_owned()).map_err(usage_error);
    let (lost, new) = (parse(lost)?, parse(with.unwrap_or(lost))?);
    let has_peers = plan.hosts_of(Service::Etcd).count() > 1;
    let host = find(plan, &lost)?;
    if host.runs(Service::Etcd) && has_peers {
        host.joins_etcd = true;
        host.replaces.push(lost);
        host.replaces.retain(|old| *old != new);
    }
    host.name = new.clone();
    Ok(new)
}

fn find<'a>(plan: &'a mut Plan, name: &HostName) -> Result<&'a mut Host, Failure> {
    let known: Vec<String> = plan.hosts.iter().map(|host| host.name.to_string()).collect();
    let found = plan.hosts.iter_mut().find(|host| host.name == *name);
    found.ok_or_else(|| Failure::new(Exit::NotFound, unknown_name("host", name.as_str(), known)))
}

/// Writes the bundle of a new client.
pub fn issue(args: &IssueArgs) -> Result<(), Failure> {
    let mut directory = Directory::open(&args.cluster.directory)?;
    let hosts = match args.hosts.is_empty() {
        true => Vec::new(),
        false => HostName::parse_list(&args.hosts).map_err(|why| usage_error(format!("--hosts: {why}")))?,
    };
    let (name, role) = (args.name.clone(), args.role);
    directory.plan.clients.push(Client {
        name,
        role,
        node_id: args.node_id,
        keyspace: args.keyspace.clone(),
        hosts,
        valid_for: args.valid_for.clone(),
    });
    directory.save(false)?;
    let bundle = directory.client_bundle(&args.name);
    let usage = match directory.plan.clients.last().and_then(|client| client.node_id) {
        Some(id) => {
            format!(
                "Run datanode {id} with --tls-ca ca.pem --tls-certificate client.pem --tls-key client.key"
            )
        }
        None if role == Role::Sidecar => "Pass it to `datanode sidecar` as --bundle".to_owned(),
        None => format!(
            "Pass it as --bundle, or make it a user's default with: metactl install {}",
            quote_path(&bundle)
        ),
    };
    print_stderr(&format!("wrote {}. {usage}", bundle.display()));
    Ok(())
}

/// Issues all certificates again, for their present keys.
pub fn renew(path: &Path) -> Result<(), Failure> {
    let mut directory = Directory::open(path)?;
    directory.save(true)?;
    print_stderr(&format!("renewed all certificates, for {}. {INSTALL_ALL}", directory.plan.valid_for));
    Ok(())
}
