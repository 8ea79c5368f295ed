//! Rebuilds a TLS configuration when its certificate files change.
//!
//! Each new connection checks for changes. That costs three `stat` calls, which is little next to a
//! handshake. If the new files are invalid, or do not match because only one has been written yet, the
//! previous configuration stays in use and one warning is logged. The same applies to a new certificate
//! that has expired or lacks the advertised name.

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::certificate_check::material_host_fault;
use crate::files::{FileStamps, TlsError, TlsFiles, TlsMaterial};

type BuildConfig<T> = Box<dyn Fn(TlsMaterial) -> Result<T, TlsError> + Send + Sync>;

/// A TLS configuration that is rebuilt when its certificate files change.
pub(crate) struct Reloading<T> {
    files: TlsFiles,
    make: BuildConfig<T>,
    /// The name that a new certificate must have. Set only if the first certificate has it.
    host: OnceLock<String>,
    state: Mutex<State<T>>,
}

struct State<T> {
    current: Arc<T>,
    expires_at: Option<SystemTime>,
    /// File metadata at the last check, whether or not the files were usable.
    stamps: FileStamps,
}

impl<T> Reloading<T> {
    /// Loads the files and builds the initial configuration with `make`.
    pub(crate) fn new(
        files: TlsFiles,
        make: impl Fn(TlsMaterial) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Reloading<T>, TlsError> {
        let stamps = files.stamps();
        let material = files.load()?;
        let ends = material.expires_at;
        let current = Arc::new(make(material)?);
        Ok(Reloading {
            files,
            make: Box::new(make),
            host: OnceLock::new(),
            state: Mutex::new(State { current, expires_at: ends, stamps }),
        })
    }

    /// Refuses later certificates that are not valid for `host`, unless the present one is not valid for it either.
    pub(crate) fn require_host(&self, host: &str) {
        if self.files.load().is_ok_and(|material| material_host_fault(&material, host).is_none()) {
            self.host.get_or_init(|| host.to_owned());
        }
    }

    /// Fails if peers would reject the new certificate. `current` is the expiry time of the one in use.
    fn check_replacement(&self, material: &TlsMaterial, current: Option<SystemTime>) -> Result<(), TlsError> {
        let now = Some(SystemTime::now());
        if material.expires_at.is_some() && material.expires_at < now && current > now {
            return Err(TlsError::Unfit("the new certificate has expired".to_owned()));
        }
        let fault = self.host.get().and_then(|host| material_host_fault(material, host));
        fault.map_or(Ok(()), |fault| Err(TlsError::Unfit(format!("the new certificate {}", fault.why))))
    }

    /// Reloads the files if they have changed. Returns the current configuration and the expiry time of this
    /// side's certificate.
    pub(crate) fn current(&self) -> (Arc<T>, Option<SystemTime>) {
        // A poisoned lock is safe to use: no panic can leave the state half updated.
        let mut state = self.state.lock();
        let stamps = self.files.stamps();
        if stamps != state.stamps {
            state.stamps = stamps;
            let read = self.files.load().and_then(|material| {
                self.check_replacement(&material, state.expires_at)?;
                let ends = material.expires_at;
                Ok(((self.make)(material)?, ends))
            });
            match read {
                Ok((made, ends)) => {
                    state.current = Arc::new(made);
                    state.expires_at = ends;
                    tracing::info!(ca = %self.files.ca.display(), "new certificates are in use");
                }
                Err(error) => {
                    tracing::warn!(%error, "the changed certificate files are invalid, so the previous certificates stay in use");
                }
            }
        }
        (Arc::clone(&state.current), state.expires_at)
    }
}
