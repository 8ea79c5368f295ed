//! Installs a client's bundle as the default of the current user.

use std::path::Path;

use metasrv_settings::bundle::{self, INSTALLATION_FILE, REPLICAS_FILE, TLS_FILES};
use metasrv_settings::shell::flag;
use metasrv_tls::CertificateUsage;

use super::checks;
use crate::cli::InstallArgs;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;
use crate::setup::files::{self, Access};
use crate::setup::manifest::{MANIFEST_FILE, Manifest};
use crate::setup::refusal;

/// Copies the bundle to the user's configuration directory.
pub fn install(manifest: &Manifest, args: &InstallArgs) -> Result<(), Failure> {
    let target = bundle::user_directory().ok_or_else(|| {
        Failure::new(Exit::Failed, "this user has no home directory")
            .with_advice("Set HOME, or pass the bundle as --bundle.")
    })?;
    checks::certificate(
        &args.source,
        "ca",
        "client",
        &CertificateUsage { is_client: true, ..Default::default() },
    )?;
    let mut contents = Vec::new();
    // The list of replicas comes last, because it makes the directory a bundle.
    let pin = Some(INSTALLATION_FILE).filter(|name| files::is_taken(&args.source.join(name)));
    for name in TLS_FILES.into_iter().chain(pin).chain([REPLICAS_FILE]) {
        contents.push((name, files::read(&args.source.join(name))?));
    }
    let obstacle = match Manifest::read(&target)? {
        Some(earlier) if earlier.has_same_holder(manifest) => None,
        Some(other) => Some(format!("the bundle {} of {}", other.name, other.cluster)),
        None => present_files(&target).next().map(|name| format!("a file {name} that is not from a bundle")),
    };
    if let Some(obstacle) = obstacle {
        if !args.replace {
            return Err(refusal(
                format!("{} already holds {obstacle}", target.display()),
                format!(
                    "Add --replace, or pass this one to each command as {}.",
                    flag("bundle", &args.source.to_string_lossy())
                ),
            ));
        }
        let old = files::old_name(&target);
        files::create_directory(&old)?;
        for name in present_files(&target) {
            std::fs::rename(target.join(name), old.join(name))
                .map_err(|error| files::failure(&target, error))?;
        }
    }
    manifest.write(&target)?;
    if pin.is_none() {
        files::remove(&target.join(INSTALLATION_FILE))?;
    }
    contents
        .iter()
        .try_for_each(|(name, content)| files::write(&target.join(name), content, Access::Owner))?;
    print_stderr(&format!(
        "installed {} in {}. metactl and datanode now use it.",
        manifest.name,
        target.display()
    ));
    Ok(())
}

/// Returns the names of a client's bundle that are taken in `directory`.
fn present_files(directory: &Path) -> impl Iterator<Item = &'static str> {
    let names = [REPLICAS_FILE, INSTALLATION_FILE].into_iter().chain(TLS_FILES).chain([MANIFEST_FILE]);
    names.filter(|name| files::is_taken(&directory.join(name)))
}
