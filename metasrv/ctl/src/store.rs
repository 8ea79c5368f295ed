//! Opens the metadata store directly, for commands that must work without a replica: `snapshot`, and `fsck`
//! with store flags.
//!
//! The store is configured as for a replica, with the same flags, `METASRV_…` environment variables,
//! configuration file and validation. Inside a replica's container, no flags are needed.

use std::sync::Arc;

use metasrv_base::config::setting::StoreFlags;
use metasrv_base::config::{self, Config, ConfigPurpose, StoreConfig};
use metasrv_store::etcd::cluster::Cluster;
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::login::Login;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::etcd::watch::EtcdSource;
use metasrv_store::schema::keys::Keys;
use metasrv_store::snapshot::restore::Guard;
use metasrv_store::store::embedded::EmbeddedStore;
use metasrv_store::store::reflector::ReflectorSource;
use metasrv_store::store::{Store, StoreError};
use metasrv_tls::{ClientTls, Dialer};

use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// A metadata store that `metactl` has opened directly.
pub struct OpenedStore {
    /// The handle for reading and writing records.
    pub store: Arc<dyn Store>,
    /// The key prefix of the metasrv installation.
    pub prefix: String,
    /// The key layout under `prefix`.
    pub keys: Keys,
    /// The mechanism that keeps replicas out of the store during a restore.
    pub guard: Guard,
    /// A human-readable description of the store, such as `embedded`.
    pub source: String,
    /// The election queue, if the store is etcd.
    pub queue: Option<Box<dyn ReflectorSource>>,
}

/// The behaviour when an embedded store does not exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfMissing {
    /// Fail, because the directory is probably mistyped.
    Fail,
    /// Create the store.
    Create,
}

/// Opens the store named by the flags, the environment or the configuration file.
pub async fn open(flags: &StoreFlags, missing: IfMissing) -> Result<OpenedStore, Failure> {
    let purpose = match missing {
        IfMissing::Fail => ConfigPurpose::Read,
        IfMissing::Create => ConfigPurpose::Write,
    };
    let config = load_config(flags, purpose)?;
    let (prefix, keys) = (config.prefix.clone(), Keys::new(&config.prefix));
    match &config.store {
        StoreConfig::Etcd { endpoints } => {
            let members = members_of(&config, endpoints)?;
            let store = EtcdStore::new(&members).map_err(store_failure)?;
            check_endpoints(&members, missing).await?;
            let cluster_id = store.cluster_id(&keys.installation()).await.map_err(store_failure)?;
            let source = format!("etcd {cluster_id:016x}");
            // `0` is the character after `/`, so this range covers all keys under the election prefix.
            let range = (format!("{}/", keys.election()), format!("{}0", keys.election()));
            let queue: Box<dyn ReflectorSource> =
                Box::new(EtcdSource::with_range(&members, range).map_err(store_failure)?);
            Ok(OpenedStore {
                store: Arc::new(store),
                prefix,
                keys,
                guard: Guard::Queue,
                source,
                queue: Some(queue),
            })
        }
        StoreConfig::Embedded { dir } => {
            if missing == IfMissing::Fail && !dir.join("metadata.redb").exists() {
                let what = format!("{} holds no embedded store", dir.display());
                return Err(Failure::new(Exit::NotFound, what));
            }
            let store = EmbeddedStore::open(dir).map_err(|error| {
                let failure = Failure::new(Exit::Failed, format!("{}: {error}", dir.display()));
                match error {
                    StoreError::Locked { .. } => failure
                        .with_advice("A replica is using this store. Stop the replica, then try again."),
                    _ => failure,
                }
            })?;
            Ok(OpenedStore {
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

/// Returns the members of the etcd that the flags, the environment or the configuration file name.
pub async fn etcd_members(flags: &StoreFlags) -> Result<Members, Failure> {
    let config = load_config(flags, ConfigPurpose::Read)?;
    let StoreConfig::Etcd { endpoints } = &config.store else {
        return Err(Failure::new(Exit::Usage, "this command works only on etcd, not on an embedded store")
            .with_advice("Pass etcd's URLs in --etcd-endpoints."));
    };
    let members = members_of(&config, endpoints)?;
    check_endpoints(&members, IfMissing::Create).await?;
    Ok(members)
}

fn load_config(flags: &StoreFlags, purpose: ConfigPurpose) -> Result<Config, Failure> {
    config::load_for(purpose, &flags.0, std::env::vars_os()).config.map_err(|problems| {
        Failure::new(Exit::Usage, problems.to_string()).with_advice(
            "Pass the same store settings as to a replica: --etcd-endpoints or --embedded, and --prefix. Or pass its --config.",
        )
    })
}

/// Returns the settings for connections to etcd, which are opened on first use.
fn members_of(config: &Config, endpoints: &[String]) -> Result<Members, Failure> {
    let tls = config.etcd_tls.clone().map(ClientTls::to_etcd).transpose();
    let tls = tls.map_err(|error| Failure::new(Exit::Usage, format!("etcd-tls-ca: {error}")))?;
    Ok(Members {
        endpoints: endpoints.to_vec(),
        dialer: Dialer::default().secured(tls),
        metrics: None,
        login: config.etcd_login.clone().map(|login| Arc::new(Login::new(login))),
        cluster: Arc::new(Cluster::new(Keys::new(&config.prefix))),
    })
}

/// Checks that all endpoints belong to one etcd cluster. A read-only command continues with a warning if the
/// right cluster is evident.
async fn check_endpoints(members: &Members, missing: IfMissing) -> Result<(), Failure> {
    const ADVICE: &str = "List the members of only one etcd cluster in --etcd-endpoints.";
    // Ignore connection errors here: the first read retries and reports them.
    let is_chosen = members.cluster_id_after_login().await.is_ok();
    match members.mismatch() {
        None => {}
        Some(what) if is_chosen && missing == IfMissing::Fail => {
            print_stderr(&format!("warning: {what}. {ADVICE}"))
        }
        Some(what) => {
            return Err(
                Failure::new(Exit::Refused, format!("nothing was changed: {what}")).with_advice(ADVICE)
            );
        }
    }
    Ok(())
}

/// Converts a store error into a failure with an exit code and advice.
pub fn store_failure(error: StoreError) -> Failure {
    let exit = match error {
        _ if error.is_unavailable() => Exit::Unreachable,
        StoreError::Refused { .. } => Exit::Refused,
        _ => Exit::Failed,
    };
    let failure = Failure::new(exit, error.to_string());
    match error {
        _ if error.is_unavailable() => {
            failure.with_advice("Check --etcd-endpoints, and that etcd has a quorum.")
        }
        StoreError::Refused { .. } => failure.with_advice(
            "Log in as an etcd user that may read and write below --prefix: pass --etcd-user and --etcd-password-file, or a certificate.",
        ),
        _ => failure,
    }
}
