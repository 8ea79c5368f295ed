//! Rebuilds a TLS configuration when its certificate files change.
//!
//! Each new connection checks for changes. That costs three `stat` calls, which is little next to a
//! handshake. If the new files are invalid, or do not match because only one has been written yet, the
//! previous configuration stays in use and one warning is logged.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use crate::files::{FileStamps, TlsError, TlsFiles, TlsMaterial};

type BuildConfig<T> = Box<dyn Fn(TlsMaterial) -> Result<T, TlsError> + Send + Sync>;

/// A TLS configuration that is rebuilt when its certificate files change.
pub(crate) struct Reloading<T> {
    files: TlsFiles,
    make: BuildConfig<T>,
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
            state: Mutex::new(State { current, expires_at: ends, stamps }),
        })
    }

    /// Reloads the files if they have changed. Returns the current configuration and the expiry time of this
    /// side's certificate.
    pub(crate) fn current(&self) -> (Arc<T>, Option<SystemTime>) {
        // A poisoned lock is safe to use: no panic can leave the state half updated.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let stamps = self.files.stamps();
        if stamps != state.stamps {
            state.stamps = stamps;
            let read = self.files.load().and_then(|material| {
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
