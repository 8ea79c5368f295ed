//! The store itself, for what must work where no replica runs: `snapshot`, and `fsck` where it is told what the store is.
//!
//! What the store is, is said as to a replica: by the same flags, environment variables (`METASRV_…`) and file, with the same
//! checks. So in a replica's container nothing need be said.

use std::sync::Arc;

use metasrv::config::setting::StoreFlags;
use metasrv::config::{self, Purpose, StoreConfig};
use metasrv::etcd::cluster::Cluster;
use metasrv::etcd::connection::Members;
use metasrv::etcd::login::Login;
use metasrv::etcd::store::EtcdStore;
use metasrv::etcd::watch::EtcdSource;
use metasrv::schema::keys::Keys;
use metasrv::snapshot::restore::Guard;
use metasrv::store::embedded::EmbeddedStore;
use metasrv::store::reflector::Source;
use metasrv::store::{Store, StoreError};
use metasrv_tls::ClientTls;
use metasrv_tls::Dialer;

use crate::exit::{Exit, Failure};
use crate::output::say;

/// A store that was opened.
pub struct Opened {
    /// The store.
    pub store: Arc<dyn Store>,
    /// Under which prefix.
    pub prefix: String,
    /// Its names.
    pub keys: Keys,
    /// What keeps others away from it.
    pub guard: Guard,
    /// What it is, for people.
    pub source: String,
    /// The election queue, if the store is etcd.
    pub queue: Option<Box<dyn Source>>,
}

/// What becomes of an embedded store that is not there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missing {
    /// Nobody meant that directory.
    IsAnError,
    /// It is made.
    IsMade,
}

/// Opens the store that the flags, the environment or the file name.
pub async fn open(flags: &StoreFlags, missing: Missing) -> Result<Opened, Failure> {
    let purpose = match missing {
        Missing::IsAnError => Purpose::Read,
        Missing::IsMade => Purpose::Serve,
    };
    let loaded = config::load_for(purpose, &flags.0, std::env::vars_os());
    let config = loaded.config.map_err(|problems| {
        Failure::new(Exit::Usage, problems.to_string()).advise(
            "Name the store as to a replica: --etcd-endpoints or --embedded, and --prefix; or --config FILE.",
        )
    })?;
    let (prefix, keys) = (config.prefix.clone(), Keys::new(&config.prefix));
    match config.store {
        StoreConfig::Etcd { endpoints } => {
            let tls = config.etcd_tls.map(ClientTls::to_etcd).transpose();
            let tls = tls.map_err(|error| Failure::new(Exit::Usage, format!("etcd-tls-ca: {error}")))?;
            let dialer = Dialer::default().secured(tls);
            let login = config.etcd_login.map(|login| Arc::new(Login::new(login)));
            let cluster = Arc::new(Cluster::new(keys.clone()));
            let members = Members { endpoints, dialer, metrics: None, login, cluster };
            let store = EtcdStore::new(&members).map_err(failed)?;
            check_endpoints(&members, missing).await?;
            let cluster_id = store.cluster_id(&keys.installation()).await.map_err(failed)?;
            let source = format!("etcd {cluster_id:016x}");
            // `0` is the character after `/`.
            let range = (format!("{}/", keys.election()), format!("{}0", keys.election()));
            let queue: Box<dyn Source> = Box::new(EtcdSource::over(&members, range).map_err(failed)?);
            Ok(Opened {
                store: Arc::new(store),
                prefix,
                keys,
                guard: Guard::Queue,
                source,
                queue: Some(queue),
            })
        }
        StoreConfig::Embedded { dir } => {
            if missing == Missing::IsAnError && !dir.join("metadata.redb").exists() {
                let what = format!("{} holds no embedded store", dir.display());
                return Err(Failure::new(Exit::NotFound, what));
            }
            let store = EmbeddedStore::open(&dir).map_err(|error| {
                let failure = Failure::new(Exit::Failed, format!("{}: {error}", dir.display()));
                match error {
                    StoreError::Unavailable { why, .. } if why.contains("another process") => {
                        failure.advise("Its replica must not run meanwhile: end it first.")
                    }
                    _ => failure,
                }
            })?;
            Ok(Opened {
                store: Arc::new(store),
                prefix,
                keys,
                guard: Guard::Lock,
                source: "embedded".to_owned(),
                queue: None,
            })
        }
    }
}

/// Checks that all endpoints belong to one etcd cluster. A command that only reads continues with a warning if the right cluster is evident.
async fn check_endpoints(members: &Members, missing: Missing) -> Result<(), Failure> {
    const ADVICE: &str = "List the members of only one etcd cluster in --etcd-endpoints.";
    // Other errors are reported by the first read, which retries.
    let is_chosen = members.cluster_id().await.is_ok();
    match members.mismatch() {
        None => {}
        Some(what) if is_chosen && missing == Missing::IsAnError => {
            say(&format!("warning: {what}. {ADVICE}"))
        }
        Some(what) => {
            return Err(Failure::new(Exit::Refused, format!("nothing was changed: {what}")).advise(ADVICE));
        }
    }
    Ok(())
}

/// A store that did not do what it was asked.
pub fn failed(error: StoreError) -> Failure {
    let exit = match error {
        StoreError::Unavailable { .. } => Exit::NobodyReachable,
        StoreError::Refused { .. } => Exit::Refused,
        _ => Exit::Failed,
    };
    let failure = Failure::new(exit, error.to_string());
    match error {
        StoreError::Unavailable { .. } => {
            failure.advise("Check --etcd-endpoints, and that etcd has a quorum.")
        }
        StoreError::Refused { .. } => failure.advise(
            "Name a user of etcd whose role may read and write below --prefix: --etcd-user and --etcd-password-file, or a certificate.",
        ),
        _ => failure,
    }
}
