//! Decides whether the playground starts in fencing mode.
//!
//! The datanodes keep their regions in the playground's directory, and that storage fences only on a local
//! file system. On any other, a leader in fencing mode would refuse every datanode.

use std::path::Path;

use metasrv_core::file_system;

/// The mode in which the cluster starts.
#[derive(Debug, PartialEq, Eq)]
pub enum FencingMode {
    /// Fencing mode is on.
    On,
    /// Fencing mode is off, as requested.
    Off,
    /// Fencing mode is off, because the directory's file system is not known to be local.
    Unavailable,
}

impl FencingMode {
    /// Chooses the mode for a cluster with its data in `directory`. `requested` is the value of `--fencing`.
    ///
    /// # Errors
    /// Fails if fencing mode is requested, and the directory's file system is not known to be local.
    pub fn choose(requested: Option<bool>, directory: &Path) -> Result<FencingMode, String> {
        let magic = rustix::fs::statfs(directory).ok().and_then(|stats| u64::try_from(stats.f_type).ok());
        match (requested, magic.is_some_and(file_system::is_local)) {
            (Some(false), _) => Ok(FencingMode::Off),
            (_, true) => Ok(FencingMode::On),
            (None, false) => Ok(FencingMode::Unavailable),
            (Some(true), false) => Err(format!(
                "fencing mode needs a local file system, such as ext4, xfs or tmpfs, and {} is not on one. \
                 Choose another directory with --dir, or use --fencing off",
                directory.display()
            )),
        }
    }

    /// Returns the lines that tell the user about a fallback to leases.
    pub fn notice(&self) -> &'static [&'static str] {
        match self {
            FencingMode::On | FencingMode::Off => &[],
            FencingMode::Unavailable => &[
                "Fencing mode is off, because the directory is not on a known local file system.",
                "For faster failovers, pass --dir with a directory on ext4, xfs or tmpfs.",
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_directory_gets_fencing_mode() {
        let (local, other) = (Path::new("/dev/shm"), Path::new("/proc"));
        assert_eq!(FencingMode::choose(None, local), Ok(FencingMode::On));
        assert_eq!(FencingMode::choose(Some(true), local), Ok(FencingMode::On));
        assert_eq!(FencingMode::choose(Some(false), local), Ok(FencingMode::Off));
        assert_eq!(FencingMode::choose(None, other), Ok(FencingMode::Unavailable));
        assert_eq!(FencingMode::choose(Some(false), other), Ok(FencingMode::Off));
        assert!(FencingMode::choose(Some(true), other).unwrap_err().contains("/proc is not on one"));
    }
}
