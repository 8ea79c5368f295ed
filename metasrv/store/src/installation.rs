//! Tracks which installation a replica belongs to, and detects a store that has lost its data.
//!
//! An installation is one metasrv deployment, identified by a random id in the store. A store without that id
//! is either new or was wiped, and its content does not show which. A replica that mistook a wiped store for
//! a new one would lead an empty installation, which every datanode would reject. The decision therefore also
//! uses the ids known to this replica and its peers:
//!
//! | installation in the store | other evidence | result |
//! | --- | --- | --- |
//! | none | none | one is created. It is *young* until it has had a region |
//! | none | this replica has belonged to one | the replica does not lead, and reports the missing installation |
//! | young | this replica has belonged to another one | as in the previous row |
//! | young | a datanode or replica of another one connects | while that continues, no region is created and no first node is admitted |
//! | settled | a peer of another one connects | the peer is rejected, and the replica reports it |
//! | any | the setting `installation` excludes it | the replica does not lead, and reports both ids |
//! | none | that setting has a whole id | the replica does not lead, and reports the missing installation |
//! | corrupt record | this replica has belonged to one | the known id is written back |
//!
//! `metasrv serve --new-installation` overrides these checks: an installation that the process creates, or
//! finds young, becomes settled. The flag applies once. After the process has seen an installation, it treats
//! a wiped store as an accident again.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::conditions::{CONDITION_TTL, Kind};
use metasrv_base::metrics::Metrics;
use metasrv_core::identity::{Identity, InstallationPin};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{CandidateRecord, CounterRecord, InstallationRecord};
use parking_lot::{Mutex, MutexGuard};

use crate::lineage::StoreIdentity;
use crate::schema::keys::Keys;
use crate::schema::record::{self, RecordError};
use crate::store::{Record, Store, StoreError};

/// Interval between reads of the installation record, once this replica knows its installation.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between reads of the installation record until this replica knows its installation. The interval
/// is short, because a replica cannot detect the loss of an installation that it never saw.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The installation as recorded in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredInstallation {
    /// The decoded installation record. Holds installation id 0 if the stored record is corrupt.
    pub record: InstallationRecord,
    /// Mod revision of the installation record.
    pub revision: i64,
    /// Whether the installation has had a region, or was created with `--new-installation`.
    pub is_settled: bool,
}

impl StoredInstallation {
    /// Decodes the installation record and the region id counter. Returns `None` if there is no installation
    /// record.
    ///
    /// # Errors
    /// Fails if a newer version of metasrv wrote either record.
    pub fn from_records(
        installation: Option<&Record>,
        last_region: Option<&Record>,
    ) -> Result<Option<StoredInstallation>, RecordError> {
        let Some(stored) = installation else { return Ok(None) };
        let record = skip_if_corrupt(record::decode::<InstallationRecord>(stored))?.unwrap_or_default();
        let has_had_regions = match last_region.map(record::decode::<CounterRecord>) {
            None => false,
            // The counter is first written with the first region, so even a corrupt counter proves that one
            // existed.
            Some(counter) => skip_if_corrupt(counter)?.is_none_or(|counter| counter.value > 0),
        };
        let is_settled = record.asked_for || has_had_regions;
        Ok(Some(StoredInstallation { record, revision: stored.mod_revision, is_settled }))
    }
}

/// Returns the decoded record, or logs an error and returns `None` if it is corrupt. A record of a newer
/// format stays an error.
fn skip_if_corrupt<T>(decoded: Result<T, RecordError>) -> Result<Option<T>, RecordError> {
    match decoded {
        Ok(record) => Ok(Some(record)),
        Err(error) if error.is_newer => Err(error),
        Err(error) => {
            tracing::error!(%error, "ignoring a corrupt installation record or region id counter");
            Ok(None)
        }
    }
}

/// The installation in which a new leader term starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InstallationState {
    /// The installation with this id is already in the store.
    Existing(u64),
    /// This installation record must be written in the transaction that starts the term.
    ToWrite(InstallationRecord),
}

/// Error for a store that lacks the expected installation, for example because etcd was wiped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", self.describe_with_cure())]
pub struct MissingInstallation {
    prefix: String,
    known: u64,
    there: Option<u64>,
    /// The setting that excludes the store's installation.
    excluded_by: Option<InstallationPin>,
}

impl MissingInstallation {
    /// Describes the problem without the usual cure, which a condition has separately.
    fn describe(&self) -> String {
        if let Some((pin, there)) = self.excluded_by.zip(self.there) {
            return format!(
                "the store holds installation {there:016x} under {}, but the setting `installation` is {pin}. If the store is \
                 the right one, set it to {there:016x}. With bundles, do that in cluster.toml, run `metactl host update`, and \
                 install them again",
                self.prefix
            );
        }
        format!(
            "the store holds {} under {}, but this replica {}. The store was emptied, or is the wrong one",
            describe_stored(self.there),
            self.prefix,
            describe_known(self.known)
        )
    }

    fn describe_with_cure(&self) -> String {
        const CURE: &str = ". Run `metactl recover`, or stop all replicas and run `metactl snapshot restore FILE`. To start \
                            over instead, see docs/runbook.md#give-up-data";
        self.describe() + if self.excluded_by.is_some() { "" } else { CURE }
    }
}

fn describe_known(known: u64) -> String {
    match known {
        0 => "has never belonged to one".to_owned(),
        known => format!("belongs to installation {known:016x}"),
    }
}

fn describe_stored(there: Option<u64>) -> String {
    match there {
        Some(0) => "a corrupt installation record".to_owned(),
        Some(there) => format!("installation {there:016x}, which never had a region,"),
        None => "no installation".to_owned(),
    }
}

#[derive(Default)]
struct TrackerState {
    /// Id of the installation that this replica belongs to, or 0 if it has not seen one yet.
    known: u64,
    /// Whether the installation has had a region, or was created with `--new-installation`.
    is_settled: bool,
    /// Id of the installation that a recovery has replaced with the known one, or 0.
    replaced: u64,
    /// Whether `--new-installation` is in effect. It allows a new installation even if peers belong to
    /// another one.
    new_requested: bool,
    /// Message and time of the latest check that found the installation missing.
    missing: Option<(String, BootTime)>,
    /// Message and time of the latest contact with a peer of another installation.
    foreign_peer: Option<(String, BootTime)>,
}

/// Tracks the installation that this replica belongs to, and reports when the store or a peer disagrees.
pub struct InstallationTracker {
    prefix: String,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    state: Mutex<TrackerState>,
    pin: Option<InstallationPin>,
    stored: Arc<StoreIdentity>,
}

impl InstallationTracker {
    /// Creates a tracker for a replica that has not seen an installation yet.
    pub fn new(
        keys: &Keys,
        clock: Arc<dyn Clock>,
        metrics: Arc<Metrics>,
        asked: InstallationMode,
    ) -> InstallationTracker {
        let state = Mutex::new(TrackerState {
            new_requested: asked == InstallationMode::CreateNew,
            ..TrackerState::default()
        });
        let stored = Arc::new(StoreIdentity::new(keys.prefix()));
        InstallationTracker { prefix: keys.prefix().to_owned(), clock, metrics, state, pin: None, stored }
    }

    /// Restricts the replica to the installations that `pin` admits.
    #[must_use]
    pub fn with_pin(mut self, pin: Option<InstallationPin>) -> InstallationTracker {
        self.state.get_mut().known = pin.map_or(0, |pin| pin.identity().installation);
        InstallationTracker { pin, ..self }
    }

    /// Returns the identity of the store's content.
    pub fn stored(&self) -> &Arc<StoreIdentity> {
        &self.stored
    }

    /// Returns the identity that this replica reports while it does not lead. A replica whose store is empty, or excluded by
    /// its pin, names the installation that it has belonged to.
    pub fn identity(&self) -> Identity {
        let stored = Some(self.stored.current())
            .filter(|it| it.is_known() && self.excluding(it.installation).is_none());
        stored.unwrap_or_else(|| Identity::new(self.known_id(), 0))
    }

    /// Returns the pin if it excludes `installation`.
    fn excluding(&self, installation: u64) -> Option<InstallationPin> {
        self.pin.filter(|pin| !pin.admits(Identity::new(installation, 0)))
    }

    /// Checks that this replica may return its store to `installation`.
    ///
    /// # Errors
    /// Describes the setting that excludes the installation.
    pub fn check_pin(&self, installation: u64) -> Result<(), String> {
        self.excluding(installation).map_or(Ok(()), |pin| {
            Err(format!(
                "the datanodes belong to installation {installation:016x}, but the replica's setting `installation` is {pin}. \
                 Correct that setting, or stop those datanodes"
            ))
        })
    }

    /// Draws the id of a new installation. Id 0 is avoided, because it means "not known yet" on the wire.
    fn draw_id(&self) -> u64 {
        let random = rand::random::<u64>().max(1);
        self.pin.and_then(|pin| pin.draw(random)).unwrap_or(random)
    }

    /// Returns the id of the installation that this replica belongs to, or 0 if it has not seen one yet.
    pub fn known_id(&self) -> u64 {
        self.state().known
    }

    /// Returns the id of the installation that a recovery has replaced with the known one, or 0.
    pub fn replaced_id(&self) -> u64 {
        self.state().replaced
    }

    /// Decides in which installation a new leader term starts, given the installation in the store.
    ///
    /// # Errors
    /// [`MissingInstallation`] if the store lacks the expected installation. No replica should lead such a
    /// store.
    pub fn resolve_for_term(
        &self,
        stored: Option<&StoredInstallation>,
    ) -> Result<InstallationState, MissingInstallation> {
        let (known, asked) = {
            let state = self.state();
            (state.known, state.new_requested)
        };
        self.stored.set_read(stored.map(|stored| &stored.record));
        let written = |installation: u64| {
            let record = InstallationRecord {
                installation,
                created_at_ms: wall_clock_ms(),
                asked_for: asked,
                replaces: 0,
                // An installation whose record was damaged may have regions that its operator places.
                balances_by_default: stored.is_none_or(|stored| !stored.is_settled),
                restore_nonce: stored.map_or(0, |stored| stored.record.restore_nonce),
            };
            Ok(InstallationState::ToWrite(record))
        };
        match stored {
            Some(there) if self.excluding(there.record.installation).is_some() => {
                Err(self.report_missing(known, stored))
            }
            None if known == 0 => written(self.draw_id()),
            Some(garbage) if garbage.record.installation == 0 && known != 0 => written(known),
            Some(garbage) if garbage.record.installation == 0 && asked && !garbage.is_settled => {
                written(self.draw_id())
            }
            Some(garbage) if garbage.record.installation == 0 => Err(self.report_missing(known, stored)),
            Some(there) if asked && !there.is_settled => written(there.record.installation),
            Some(there) if known == 0 || known == there.record.installation || there.is_settled => {
                self.state().replaced = there.record.replaces;
                Ok(InstallationState::Existing(there.record.installation))
            }
            _ => Err(self.report_missing(known, stored)),
        }
    }

    fn report_missing(&self, known: u64, stored: Option<&StoredInstallation>) -> MissingInstallation {
        let there = stored.map(|there| there.record.installation);
        let excluded_by = there.and_then(|there| self.excluding(there));
        let missing = MissingInstallation { prefix: self.prefix.clone(), known, there, excluded_by };
        let now = self.clock.now();
        self.metrics.found.raise(Kind::InstallationMissing, "", &missing.describe(), now);
        self.state().missing = Some((missing.to_string(), now));
        missing
    }

    /// Records that this replica belongs to `installation`, which was found in the store.
    pub fn adopt(&self, installation: u64, is_settled: bool) {
        // A leader that has created the installation reports its lineage before any read has returned the record.
        if !self.stored.current().is_known() {
            self.stored.set_read(Some(&InstallationRecord { installation, ..InstallationRecord::default() }));
        }
        let mut state = self.state();
        let is_other = state.known != 0 && state.known != installation;
        if is_other {
            tracing::warn!(
                before = format!("{:016x}", state.known),
                now = format!("{installation:016x}"),
                "the store holds a different installation; this replica now belongs to it"
            );
        }
        if state.new_requested && is_settled {
            tracing::info!(
                installation = format!("{installation:016x}"),
                "the installation is established; --new-installation has no further effect"
            );
        }
        state.is_settled = is_settled || (state.is_settled && state.known == installation);
        (state.known, state.new_requested, state.missing) = (installation, false, None);
        let is_disputed = state.foreign_peer.is_some() && !state.is_settled;
        drop(state);
        if is_other {
            // The peers that were foreign may belong to the new installation.
            self.metrics.found.clear_all(Kind::OtherInstallation);
        }
        if !is_disputed {
            self.metrics.found.clear(Kind::InstallationMissing, "");
        }
    }

    /// Marks the installation as settled, because it now has a region. Peers of another installation no
    /// longer put it in doubt.
    pub fn mark_settled(&self) {
        self.state().is_settled = true;
    }

    /// Raises a condition for a peer that belongs to another installation. If the local installation never
    /// had a region, it becomes disputed.
    pub fn report_foreign_peer(&self, who: &str, theirs: u64, ours: u64) {
        let now = self.clock.now();
        let what =
            format!("the peer belongs to installation {theirs:016x}, but this is installation {ours:016x}");
        self.metrics.found.raise(Kind::OtherInstallation, who, &what, now);
        let mut state = self.state();
        if state.is_settled {
            return;
        }
        let what = format!(
            "{who} belongs to installation {theirs:016x}, but the store holds installation {ours:016x}, \
             which never had a region. The store was emptied, or is the wrong one. No region is created \
             until this is resolved"
        );
        state.foreign_peer = Some((what.clone(), now));
        drop(state);
        self.metrics.found.raise(Kind::InstallationMissing, "", &what, now);
    }

    /// Returns a warning if the installation is disputed: it never had a region, and a peer of another
    /// installation connected recently. No regions should be created meanwhile.
    pub fn dispute(&self) -> Option<String> {
        let now = self.clock.now();
        let state = self.state();
        let (what, _) = state
            .foreign_peer
            .as_ref()
            .filter(|(_, at)| !state.is_settled && now.since(*at) < CONDITION_TTL)?;
        Some(what.clone())
    }

    /// Returns whether a recent check has found the store without this replica's installation.
    pub fn is_missing(&self) -> bool {
        let now = self.clock.now();
        self.state().missing.as_ref().is_some_and(|(_, at)| now.since(*at) < CONDITION_TTL)
    }

    /// Checks the health of the installation, and returns its id as display text.
    ///
    /// # Errors
    /// Returns a description of the problem if the installation is missing or disputed.
    pub fn check_health(&self) -> Result<String, String> {
        if let Some(what) = self.dispute() {
            return Err(what);
        }
        let now = self.clock.now();
        let state = self.state();
        match &state.missing {
            Some((what, at)) if now.since(*at) < CONDITION_TTL => Err(what.clone()),
            _ if state.known == 0 => Ok("not known yet".to_owned()),
            _ => Ok(format!("{:016x}", state.known)),
        }
    }

    /// Polls the installation of the store and of the other replicas until the process exits. This way, even
    /// a replica that never leads learns which installation to expect.
    pub async fn watch(
        self: Arc<Self>,
        store: Arc<dyn Store>,
        keys: Keys,
        replicas: impl Fn() -> Vec<CandidateRecord>,
    ) {
        loop {
            if let Err(error) = self.check_store(store.as_ref(), &keys).await {
                tracing::debug!(%error, "failed to read the installation record");
            }
            let own = self.known_id();
            let others: Vec<(String, u64)> = replicas()
                .iter()
                .filter(|member| own != 0 && member.installation != 0 && member.installation != own)
                .map(|member| (format!("replica {} at {}", member.name, member.addr), member.installation))
                .collect();
            // Another replica's installation matters only while ours is young, because the store may have
            // been wiped.
            if !self.state().is_settled {
                others.iter().for_each(|(who, theirs)| self.report_foreign_peer(who, *theirs, own));
            }
            tokio::time::sleep(if own == 0 { INITIAL_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// Reads the installation record, and raises a condition if it is missing or names another installation.
    ///
    /// # Errors
    /// The store could not be read.
    pub async fn check_store(&self, store: &dyn Store, keys: &Keys) -> Result<(), StoreError> {
        let known = self.known_id();
        let (installation, sequence, mark) =
            (keys.installation(), keys.region_sequence(), keys.restore_mark());
        let (found, restoring) = store.get_together(&[&installation, &sequence], &mark).await?;
        let [installation, sequence] = <[_; 2]>::try_from(found).unwrap_or_default();
        let stored = StoredInstallation::from_records(installation.as_ref(), sequence.as_ref());
        let stored = stored.map_err(|error| StoreError::Corrupt { why: error.to_string() })?;
        // Skip the check during a restore, or if an installation was created after the read.
        if !restoring.is_empty() || self.known_id() != known {
            return Ok(());
        }
        self.stored.set_read(stored.as_ref().map(|stored| &stored.record));
        match stored {
            Some(there) if self.excluding(there.record.installation).is_some() => {
                drop(self.report_missing(known, Some(&there)))
            }
            None if known == 0 => {}
            // The next leader rewrites the corrupt record.
            Some(garbage) if garbage.record.installation == 0 && known != 0 => {}
            Some(garbage) if garbage.record.installation == 0 => {
                drop(self.report_missing(known, Some(&garbage)))
            }
            Some(there) if known == 0 || known == there.record.installation || there.is_settled => {
                // `--new-installation` stays in effect until this process has led, or the installation is
                // settled.
                if there.is_settled || !self.state().new_requested {
                    self.adopt(there.record.installation, there.is_settled);
                    self.state().replaced = there.record.replaces;
                }
            }
            stored => drop(self.report_missing(known, stored.as_ref())),
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, TrackerState> {
        self.state.lock()
    }
}

/// Whether the process was started with `--new-installation`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum InstallationMode {
    /// The flag was not given.
    #[default]
    Normal,
    /// The operator wants a new installation if the store has none, or one that never had a region.
    CreateNew,
}
