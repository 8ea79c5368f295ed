//! Describes whether fencing mode is on, and what switching it on would gain.

use std::time::Duration;

use metasrv_proto::admin::FencingSummary;
use serde::Serialize;

use super::text::cell;

/// The command that switches fencing mode on.
pub const ENABLE_COMMAND: &str = "metactl fencing on";

/// The state of fencing mode. The JSON field names are stable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct FencingRow {
    /// The state of fencing mode: `off`, `begins` (being switched on), `on` or `ends` (being switched off).
    pub state: String,
    /// Whether fencing mode could be switched on: it is off, a storage fences, and no datanode prevents it.
    pub available: bool,
    /// An explanation of `state`, in full sentences. If `available` is true, the text gives the benefits of
    /// switching fencing mode on.
    pub text: String,
    /// The command that switches fencing mode on. Null unless `available` is true.
    pub command: Option<&'static str>,
}

impl From<&FencingSummary> for FencingRow {
    fn from(summary: &FencingSummary) -> FencingRow {
        let available = summary.state == "off" && summary.available;
        let text = match summary.state.as_str() {
            "off" if available => describe_gain(summary.lease_ms),
            "off" => "Fencing mode needs a storage whose datanodes all fence.".to_owned(),
            "on" if summary.exempt_storages > 0 => {
                "Writes continue while metasrv or etcd is down, except on the storages that do not fence."
                    .to_owned()
            }
            "on" => "Writes continue while metasrv or etcd is down.".to_owned(),
            "begins" => "Fencing mode is being switched on.".to_owned(),
            "ends" => "Fencing mode is being switched off.".to_owned(),
            _ => String::new(),
        };
        FencingRow {
            state: summary.state.clone(),
            available,
            text,
            command: available.then_some(ENABLE_COMMAND),
        }
    }
}

impl FencingRow {
    /// Returns the state, its meaning and the command as one paragraph.
    pub fn describe(&self) -> String {
        let command = self.command.map_or_else(String::new, |it| format!(" To switch it on, run `{it}`."));
        format!("{}. {}{command}", cell(&self.state), self.text)
    }
}

/// Returns the sentences that explain what fencing mode would gain, for region leases of `lease_ms`.
pub fn describe_gain(lease_ms: u64) -> String {
    let lease = match lease_ms {
        0 => "a whole lease".to_owned(),
        ms => metasrv_settings::value::format_duration(Duration::from_millis(ms)),
    };
    format!(
        "A storage fences. In fencing mode, the regions of its crashed datanodes would move at once \
         instead of after {lease}, and writes would continue while metasrv or etcd is down."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(state: &str, available: bool) -> String {
        FencingRow::from(&FencingSummary {
            state: state.to_owned(),
            available,
            lease_ms: 5_000,
            exempt_storages: 0,
        })
        .describe()
    }

    #[test]
    fn the_gain_and_the_command_appear_only_if_the_mode_can_be_switched_on() {
        let offer = describe("off", true);
        assert!(offer.starts_with("off. ") && offer.contains("instead of after 5s"), "{offer}");
        assert!(offer.ends_with("`metactl fencing on`."), "{offer}");
        for other in [describe("off", false), describe("on", true), describe("ends", true)] {
            assert!(!other.contains("would") && !other.contains("metactl"), "{other}");
        }
    }
}
