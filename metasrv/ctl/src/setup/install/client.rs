//! Installs a client's bundle as the default of the current user.

use metasrv_settings::bundle::{self, REPLICAS_FILE, TLS_FILES};
use metasrv_tls::CertificateUsage;

use super::checks;
use crate::cli::InstallArgs;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;
use crate::setup::directory::shell_word;
use crate::setup::files::{self, Access};
use crate::setup::manifest::Manifest;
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
    for name in TLS_FILES.into_iter().chain([REPLICAS_FILE]) {
        contents.push((name, files::read(&args.source.join(name))?));
    }
    let earlier = Manifest::read(&target)?;
    if let Some(other) = earlier.filter(|it| !it.has_same_holder(manifest)) {
        if !args.replace {
            return Err(refusal(
                format!("{} already holds the bundle {} of {}", target.display(), other.name, other.cluster),
                format!(
                    "Add --replace, or pass this one to each command as --bundle {}.",
                    shell_word(&args.source)
                ),
            ));
        }
        std::fs::rename(&target, files::old_name(&target)).map_err(|error| files::failure(&target, error))?;
    }
    files::create_directory(&target)?;
    manifest.write(&target)?;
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
