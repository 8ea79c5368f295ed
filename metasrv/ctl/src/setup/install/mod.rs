//! `metactl install`: makes this machine match a bundle.
//!
//! All checks of a host's bundle come before the first change. Every step can be repeated, so an interrupted
//! command is simply run again.

mod checks;
mod client;
mod etcd;
mod machine;
mod services;

use std::path::Path;
use std::time::Duration;

use metasrv_settings::bundle::HOST_DIRECTORY;
use tokio::time::Instant;

use super::files::{self, Access};
use super::manifest::{MANIFEST_FILE, Manifest};
use super::plan::{Host, Service};
use super::refusal;
use super::settings::{self, SWEEP_FILE};
use crate::cli::InstallArgs;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;
use machine::Machine;

/// Time limit of the command without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// The directory with the files of the bundle that was installed last. They show what a new bundle changes,
/// and which files on the host are from a bundle.
const RECORD: &str = "/etc/metasrv/installed";

/// The files that etcd reads only when it starts, other than its settings.
const ETCD_TRUST: &str = "etcd-ca.pem";

/// The settings file of one service.
struct SettingsFile {
    service: Service,
    /// The file as the bundle has it.
    bundled: String,
    /// The file as it will be on the host, with the edits that were made there.
    merged: String,
    /// Whether `merged` includes the file that is on the host now.
    keeps_edits: bool,
    needs_restart: bool,
}

/// Installs a host's or a client's bundle.
pub async fn install(args: &InstallArgs, timeout: Option<Duration>) -> Result<(), Failure> {
    let manifest = Manifest::read(&args.source)?.ok_or_else(|| {
        Failure::new(
            Exit::NotFound,
            format!("{} is no bundle: it has no {MANIFEST_FILE}", args.source.display()),
        )
        .with_advice("Pass a directory from `hosts` or `clients`, as `metactl init` has written it.")
    })?;
    match &manifest.host {
        None => client::install(&manifest, args),
        Some(host) => {
            install_host(&manifest, host, args, Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT)).await
        }
    }
}

async fn install_host(
    manifest: &Manifest,
    host: &Host,
    args: &InstallArgs,
    deadline: Instant,
) -> Result<(), Failure> {
    if !args.any_host {
        checks::require_this_machine(&host.name).await?;
    }
    let machine = Machine::inspect(!args.no_start).await?;
    let (record, tls) = (Path::new(RECORD), args.source.join("tls"));
    let earlier = Manifest::read(record)?;
    let is_update = earlier.as_ref().is_some_and(|it| it.has_same_holder(manifest));
    if !is_update && !args.replace {
        require_unused(&machine, earlier.as_ref()).await?;
    }
    checks::certificates(&tls, host)?;
    let program = match host.runs(Service::Etcd) {
        true => etcd::find_program(args).await?,
        false => None,
    };
    let mut settings = Vec::new();
    for service in host.services.iter().copied() {
        let mut file = merge_settings(service, &args.source, &machine, is_update)?;
        if service == Service::Etcd {
            if let Some(release) = etcd::release(program.as_deref()).await {
                file.merged = settings::fit_to_etcd(&file.merged, release);
            }
            let trusted = files::read_if_exists(&record.join(ETCD_TRUST))?;
            file.needs_restart |= program.is_some() || trusted != Some(files::read(&tls.join(ETCD_TRUST))?);
        }
        checks::settings(&file, &tls, &machine).await?;
        settings.push(file);
    }
    let member = host.runs(Service::Etcd).then(|| etcd::Member::new(manifest, host, &tls)).transpose()?;
    let start = match &member {
        Some(member) => {
            member.plan_start(args, &machine, settings.iter().any(SettingsFile::restarts_etcd)).await?
        }
        None => etcd::Start::Resume,
    };

    write_files(&args.source, &settings, &machine, is_update)?;
    if let Some(program) = program {
        // Without this record, a repeated command still restarts etcd.
        files::remove(&record.join(ETCD_TRUST))?;
        etcd::install_program(&program, &machine)?;
    }
    manifest.write(record)?;
    if let Some(member) = &member {
        member.prepare(start, &machine, deadline).await?;
    }
    let outcome = match args.no_start {
        true => format!("Its settings are in {}. Nothing was started.", machine.settings.display()),
        false => {
            services::start(&machine, &settings, member.as_ref().map(|it| (it, start)), deadline).await?
        }
    };
    for file in &settings {
        files::write(&record.join(file.service.settings_file()), &file.bundled, Access::Owner)?;
    }
    if member.is_some() {
        files::write(&record.join(ETCD_TRUST), files::read(&tls.join(ETCD_TRUST))?, Access::Owner)?;
    }
    print_stderr(&format!("installed {}. {outcome}", host.name));
    Ok(())
}

impl SettingsFile {
    fn restarts_etcd(&self) -> bool {
        self.service == Service::Etcd && self.needs_restart
    }
}

/// Refuses a machine that belongs to another cluster or host, or that was set up by hand.
async fn require_unused(machine: &Machine, earlier: Option<&Manifest>) -> Result<(), Failure> {
    let what = match earlier {
        Some(earlier) => format!("this machine is already {} of {}", earlier.name, earlier.cluster),
        None if machine.is_active(Service::Replica).await || machine.is_active(Service::Datanode).await => {
            "this machine already runs metasrv or datanode, with settings that are not from a bundle"
                .to_owned()
        }
        None => return Ok(()),
    };
    Err(refusal(
        what,
        "To give it this bundle anyway, stop its services, move their data in /var/lib away, and add --replace.",
    ))
}

fn merge_settings(
    service: Service,
    bundle: &Path,
    machine: &Machine,
    is_update: bool,
) -> Result<SettingsFile, Failure> {
    let name = service.settings_file();
    let missing = || files::failure(&bundle.join(name), "the file is missing. Copy the whole bundle again");
    let bundled = files::read_text(&bundle.join(name))?.ok_or_else(missing)?;
    let earlier = files::read_text(&Path::new(RECORD).join(name))?.filter(|_| is_update);
    let (Some(earlier), Some(present)) = (earlier, files::read_text(&machine.settings.join(name))?) else {
        return Ok(SettingsFile {
            service,
            merged: bundled.clone(),
            bundled,
            keeps_edits: false,
            needs_restart: true,
        });
    };
    let changes = settings::changes(&earlier, &bundled);
    // A member of etcd reads these only at its first start.
    let needs_restart = changes.keys().any(|name| !name.starts_with("ETCD_INITIAL_"));
    let merged = settings::merge(&present, &changes);
    Ok(SettingsFile { service, bundled, merged, keeps_edits: true, needs_restart })
}

/// Writes the certificates and settings.
fn write_files(
    bundle: &Path,
    settings: &[SettingsFile],
    machine: &Machine,
    is_update: bool,
) -> Result<(), Failure> {
    let (group, record) = (Access::Group(machine.group), Path::new(RECORD));
    machine.create_directories()?;
    files::create_directory(&record.join("tls"))?;
    let copy = |name: &Path, path: &Path, access| {
        let content = files::read(&bundle.join(name))?;
        let own = files::read_if_exists(&record.join(name))?.filter(|_| is_update);
        replace_file(path, &content, own.as_deref(), access)?;
        files::write(&record.join(name), content, Access::Owner)
    };
    for name in files::list(&bundle.join("tls"))? {
        copy(&Path::new("tls").join(&name), &Path::new(HOST_DIRECTORY).join(&name), group)?;
    }
    for file in settings {
        // systemd reads the other files as root, and they may hold the bucket's key.
        let access = if file.service == Service::Replica { group } else { Access::Owner };
        let path = machine.settings.join(file.service.settings_file());
        let own = files::read_if_exists(&path)?.filter(|_| file.keeps_edits);
        replace_file(&path, file.merged.as_bytes(), own.as_deref(), access)?;
        if file.service == Service::Datanode {
            copy(Path::new(SWEEP_FILE), &machine.settings.join(SWEEP_FILE), access)?;
        }
    }
    if !is_update {
        for service in [Service::Etcd, Service::Replica, Service::Datanode] {
            files::remove(&Path::new(RECORD).join(service.settings_file()))?;
        }
    }
    Ok(())
}

/// Gives `path` this `content`. Keeps a copy of the present file, unless it has the content that is known as `own`.
fn replace_file(path: &Path, content: &[u8], own: Option<&[u8]>, access: Access) -> Result<(), Failure> {
    match files::read_if_exists(path)? {
        Some(present) if present == content && own.is_some() => return Ok(()),
        Some(present) if present != content && own != Some(&present) => {
            let old = files::old_name(path);
            files::write(&old, present, Access::Owner)?;
            print_stderr(&format!("kept the earlier {} as {}", path.display(), old.display()));
        }
        _ => {}
    }
    files::write(path, content, access)
}

/// Returns the services that an earlier bundle has started.
fn recorded_services() -> impl Iterator<Item = Service> {
    let services = [Service::Datanode, Service::Replica, Service::Etcd].into_iter();
    services.filter(|service| Path::new(RECORD).join(service.settings_file()).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_is_kept_unless_it_is_from_a_bundle() {
        for (present, own, is_kept) in [
            ("earlier", Some("earlier"), false),
            ("edited", Some("earlier"), true),
            ("foreign", None, true),
            ("new", None, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let [path, old, older] = ["key", "key.old.1", "key.old"].map(|name| directory.path().join(name));
            std::fs::write(&path, present).unwrap();
            std::os::unix::fs::symlink("nowhere", &older).unwrap();
            replace_file(&path, b"new", own.map(str::as_bytes), Access::Owner).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
            assert_eq!(std::fs::read_to_string(&old).ok().as_deref(), is_kept.then_some(present));
            assert!(older.is_symlink());
        }
    }
}
