//! The operator setting for automatic balancing, stored in `order/balance`.

use metasrv_base::actor::Actor;
use metasrv_proto::admin::BalanceOrderRecord;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::Versioned;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::Write;

use super::record::put_record;
use super::{ChangeOrigin, NewSetting, OperatorSettings, SettingChange};

/// The mode of automatic balancing: whether the leader runs, only reports, or skips the planner's moves by zone,
/// capacity and region count. Keyspaces with `--auto on` are moved by load in every mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BalanceMode {
    /// The moves are executed, and placement agrees with the planner.
    On,
    /// A warning names the command that switches balancing on.
    Advise,
    /// The planner runs only on request.
    Off,
}

impl BalanceMode {
    /// Returns the mode's name in the API and in the store.
    pub fn name(self) -> &'static str {
        match self {
            BalanceMode::On => "on",
            BalanceMode::Advise => "advise",
            BalanceMode::Off => "off",
        }
    }

    /// Parses the name of a mode.
    pub fn from_name(name: &str) -> Option<BalanceMode> {
        [BalanceMode::On, BalanceMode::Advise, BalanceMode::Off].into_iter().find(|mode| mode.name() == name)
    }
}

/// The stored setting, and the installation's default.
#[derive(Default)]
pub(super) struct BalanceSetting {
    pub stored: Option<Versioned<BalanceOrderRecord>>,
    pub is_on_by_default: bool,
}

impl OperatorSettings {
    /// Adds the balancing setting that an earlier term stored, and the installation's default.
    pub fn with_balance(
        self,
        stored: Option<Versioned<BalanceOrderRecord>>,
        is_on_by_default: bool,
    ) -> OperatorSettings {
        OperatorSettings { balance: BalanceSetting { stored, is_on_by_default }, ..self }
    }

    /// Returns the mode that is in effect.
    pub fn balance_mode(&self) -> BalanceMode {
        match self.balance_record() {
            Some(record) => BalanceMode::from_name(&record.mode).unwrap_or(BalanceMode::Advise),
            None if self.balance.is_on_by_default => BalanceMode::On,
            None => BalanceMode::Advise,
        }
    }

    /// Returns the stored setting, or `None` if the installation's default applies.
    pub fn balance_record(&self) -> Option<&BalanceOrderRecord> {
        self.balance.stored.as_ref().map(|stored| &stored.value)
    }

    /// Prepares to store a mode, or to delete the setting for `None`. Returns `None` if nothing would change.
    pub fn set_balance(
        &mut self,
        keys: &Keys,
        mode: Option<BalanceMode>,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        if self.balance_record().map(|record| record.mode.as_str()) == mode.map(BalanceMode::name) {
            return None;
        }
        let revision = self.balance.stored.as_ref().map_or(0, |stored| stored.revision);
        let record = mode.map(|mode| BalanceOrderRecord {
            mode: mode.name().to_owned(),
            reason: origin.reason.to_owned(),
            at_ms: origin.wall_ms,
            term: origin.term.0,
            actor: Actor::current().name.to_string(),
        });
        let write = match &record {
            Some(record) => put_record(keys.balance_settings(), record, revision),
            None => Write {
                change: Change::Delete { key: keys.balance_settings() },
                expected_mod_revision: revision,
            },
        };
        Some((write, self.begin_change(NewSetting::Balance(record))))
    }
}
