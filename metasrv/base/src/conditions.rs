//! Conditions: the faults that this replica currently observes. `metactl status` and `metactl doctor` show
//! each with a remedy, and the metric `metasrv_conditions` counts them for alerts.
//!
//! Code that detects a fault raises the condition on every occurrence. A condition expires if it is not
//! raised again within [`CONDITION_TTL`], so clearing it is optional.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use metasrv_core::time::BootTime;
use metasrv_proto::admin;
use parking_lot::{Mutex, MutexGuard};

pub use crate::fault_table::{Kind, Severity};
use crate::format::format_count;

/// Time after which a condition expires unless it is raised again. A rejected datanode retries every few
/// seconds, which keeps its condition active.
pub const CONDITION_TTL: Duration = Duration::from_secs(30);

/// Maximum number of subjects per kind of condition. One mistake on ten thousand datanodes needs only a few
/// examples.
const MAX_SUBJECTS: usize = 32;

/// Size at which a condition's subject and description are truncated, in bytes. Both can contain untrusted
/// names and addresses.
const MAX_TEXT_BYTES: usize = 1_024;

/// Remaining lifetime below which a certificate is reported. A week leaves time to replace it.
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Returns a condition's remedy without its command, for output that prints the command on a separate line.
pub fn advice(condition: &admin::Condition) -> &str {
    condition.remedy.strip_suffix(&command_sentence(&condition.command)).unwrap_or(&condition.remedy)
}

/// Returns the remedy, followed by the command if there is one. Logs show only this text.
fn full_remedy(kind: Kind, subject: &str) -> String {
    let command = kind.command(subject).map(|command| command_sentence(&command));
    format!("{}{}", kind.remedy(), command.unwrap_or_default())
}

fn command_sentence(command: &str) -> String {
    format!(" Run `{command}`.")
}

/// An active fault that this replica has observed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Condition {
    /// The kind of fault.
    pub kind: Kind,
    /// The affected object, such as a node or an address. Empty for the replica itself.
    pub subject: String,
    /// Description of the fault and its cause.
    pub description: String,
    /// Time at which the condition was first raised.
    pub since: BootTime,
    /// Time at which the condition was last raised.
    pub last: BootTime,
    /// Number of times that the condition was raised.
    pub count: u64,
}

/// The active conditions of one replica, keyed by kind and subject.
#[derive(Default)]
pub struct Conditions(Mutex<BTreeMap<(Kind, String), Condition>>);

impl Conditions {
    /// Raises a condition, or refreshes it if it is already active. Only the first occurrence is logged.
    pub fn raise(&self, kind: Kind, subject: &str, what: &str, now: BootTime) {
        let (subject, what) = (truncate(subject), truncate(what));
        let mut known = self.lock_unexpired(now);
        if let Some(condition) = known.get_mut(&(kind, subject.to_owned())) {
            (condition.last, condition.count) = (now, condition.count.saturating_add(1));
            if condition.description != what {
                condition.description = what.to_owned();
            }
            return;
        }
        let subjects = known.keys().filter(|(of, _)| *of == kind).count();
        if subjects >= MAX_SUBJECTS {
            return;
        }
        let (subject, what) = (subject.to_owned(), what.to_owned());
        let (condition, remedy) = (kind.name(), full_remedy(kind, &subject));
        match kind.severity() {
            Severity::Bad => tracing::error!(condition, subject, what, remedy, "{}", kind.title()),
            Severity::Warning => tracing::warn!(condition, subject, what, remedy, "{}", kind.title()),
        }
        let key = (kind, subject.clone());
        known.insert(key, Condition { kind, subject, description: what, since: now, last: now, count: 1 });
    }

    /// Raises or clears [`Kind::CertificateExpires`] for a certificate with this expiry time.
    pub fn check_expiry(&self, subject: &str, expiry: Option<SystemTime>, now: BootTime) {
        let left = expiry.map(|expiry| expiry.duration_since(SystemTime::now()).ok());
        let what = match left {
            Some(None) => "the certificate has expired".to_owned(),
            Some(Some(left)) if left < EXPIRY_WARNING => {
                format!("the certificate expires within {}", format_count(left.as_secs() / 3_600 + 1, "hour"))
            }
            _ => return self.clear(Kind::CertificateExpires, subject),
        };
        self.raise(Kind::CertificateExpires, subject, &what, now);
    }

    /// Clears a condition immediately, instead of waiting for it to expire.
    pub fn clear(&self, kind: Kind, subject: &str) {
        let over = self.lock().remove(&(kind, truncate(subject).to_owned()));
        if over.is_some() {
            tracing::info!(condition = kind.name(), subject, "condition cleared");
        }
    }

    /// Clears the conditions of this kind for all subjects.
    pub fn clear_all(&self, kind: Kind) {
        self.lock().retain(|(of, _), _| *of != kind);
    }

    /// Returns whether a condition is active.
    pub fn has(&self, kind: Kind, subject: &str, now: BootTime) -> bool {
        self.lock_unexpired(now).contains_key(&(kind, subject.to_owned()))
    }

    /// Returns the description of a condition, if it is active.
    pub fn description(&self, kind: Kind, subject: &str, now: BootTime) -> Option<String> {
        self.lock_unexpired(now).get(&(kind, subject.to_owned())).map(|it| it.description.clone())
    }

    /// Returns all active conditions, ordered by kind.
    pub fn current(&self, now: BootTime) -> Vec<Condition> {
        self.lock_unexpired(now).values().cloned().collect()
    }

    fn lock_unexpired(&self, now: BootTime) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        let mut known = self.lock();
        known.retain(|_, condition| now.since(condition.last) < CONDITION_TTL);
        known
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        self.0.lock()
    }
}

impl Condition {
    /// Converts the condition to its protobuf message.
    pub fn to_wire(&self, now: BootTime) -> admin::Condition {
        admin::Condition {
            name: self.kind.name().to_owned(),
            severity: self.kind.severity().name().to_owned(),
            subject: self.subject.clone(),
            what: self.description.clone(),
            remedy: full_remedy(self.kind, &self.subject),
            for_ms: u64::try_from(now.since(self.since).as_millis()).unwrap_or(u64::MAX),
            count: self.count,
            command: self.kind.command(&self.subject).unwrap_or_default(),
        }
    }
}

fn truncate(text: &str) -> &str {
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_TEXT_BYTES);
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    /// Checks that a condition stays active while it is raised, and ends when it is cleared or expires.
    #[test]
    fn a_condition_is_over_when_it_is_cleared_or_not_found_any_more() {
        let found = Conditions::default();
        found.raise(Kind::OpeningsFail, "node 1", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk failed", at(20));
        let seen = found.current(at(21));
        assert_eq!(seen.len(), 2);
        assert_eq!((seen[1].description.as_str(), seen[1].count, seen[1].since), ("disk failed", 2, at(0)));
        assert_eq!(found.current(at(31)).len(), 1, "nobody has found the first one for half a minute");
        found.clear(Kind::OpeningsFail, "node 2");
        assert_eq!(found.current(at(31)), []);
    }

    /// Checks that many subjects and long descriptions cannot exhaust memory.
    #[test]
    fn subjects_and_texts_are_bounded() {
        let found = Conditions::default();
        for node in 0..10_000 {
            found.raise(Kind::OtherInstallation, &format!("node {node}"), &"é".repeat(10_000), at(0));
        }
        let seen = found.current(at(0));
        assert_eq!(seen.len(), MAX_SUBJECTS);
        assert!(seen.iter().all(|condition| condition.description.len() <= MAX_TEXT_BYTES + 1));
    }

    #[test]
    fn a_command_has_real_arguments_and_is_part_of_the_remedy() {
        let found = Conditions::default();
        found.raise(Kind::OutsideZones, "keyspace orders", "2 regions are in zone b", at(0));
        found.raise(Kind::DuplicateNodeId, "datanode-1", "two processes", at(0));
        let wire: Vec<_> = found.current(at(0)).iter().map(|condition| condition.to_wire(at(0))).collect();
        assert_eq!((wire[0].command.as_str(), advice(&wire[0])), ("", Kind::DuplicateNodeId.remedy()));
        assert_eq!(wire[1].command, "metactl keyspace set orders --zones any");
        assert!(wire[1].remedy.ends_with(" Run `metactl keyspace set orders --zones any`."));
        assert_eq!(advice(&wire[1]), Kind::OutsideZones.remedy());
    }

    /// Checks that each kind has a unique name and title, and a remedy.
    #[test]
    fn each_kind_has_a_name_of_its_own_and_a_remedy() {
        let names: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        let titles: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.title()).collect();
        assert_eq!((names.len(), titles.len()), (Kind::ALL.len(), Kind::ALL.len()));
        for kind in Kind::ALL {
            assert!(kind.remedy().ends_with('.'), "{}", kind.name());
        }
    }
}
