//! The table of faults: each fault's remedy, and the faults that it explains. `metactl status`, `metactl doctor`, the
//! console and the reference read it.
//!
//! | rows | a row describes |
//! | --- | --- |
//! | [`Kind`] | a condition, which a replica detects by itself |
//! | [`CauseEntry`], with its [`Situation`]s | a cause: a reason why regions have no writer |
//! | [`CHECKS`] | a check of `doctor` that explains other findings |
//!
//! No row offers a command that discards data. It links to the runbook instead, which states what is lost.

mod causes;
mod conditions;

pub use causes::{CAUSES, CauseEntry, Situation};
pub use conditions::{Kind, Severity};

/// The command that overrides the brake, and the guard that waits for a majority of a storage's datanodes.
const OVERRIDE_COMMAND: &str = "metactl failover resume --for 10m";

/// The remedy for replicas with different prefixes, which only a tool that queries all of them can detect.
pub const PREFIX_REMEDY: &str =
    "Restart the replica that has the wrong prefix with the --prefix of the others.";

/// The findings that appear whenever no replica leads.
const WITHOUT_LEADER: &[&str] =
    &["leader", "standby", "ready/leader", "regions", "nodes", "failovers", "waiting", "procedures"];

/// The findings that appear when replicas cannot read the store.
const WITHOUT_STORE: &[&str] =
    &["ready/store", "ready/mirror", "standby", "mirrors", "backlog", "stored", "snapshot", "etcd_members"];

/// The findings that appear when the store has lost its content.
const WITHOUT_INSTALLATION: &[&str] =
    &["other_installation", "ready/installation", "ready/mirror", "standby", "mirrors", "stored", "snapshot"];

/// The effects of a full store, which is both a cause and a check.
const FULL_STORE: Effects = Effects::root(7, &["standby", "backlog"]).blocks_store().prevents_leader();

/// The checks of `doctor` that explain other findings.
pub const CHECKS: &[(&str, Effects)] = &[
    ("prefix", Effects::root(5, &["configuration", "standby"]).blocks_store().prevents_leader()),
    ("space", FULL_STORE),
    ("leader", Effects::root(9, &[]).prevents_leader()),
    ("replicas", Effects::root(15, &["standby"])),
];

/// How a fault relates to other faults.
#[derive(Clone, Copy, Debug)]
pub struct Effects {
    /// The fault's position among root causes. Tools show a fault with a lower rank first, and let it explain first.
    pub rank: u8,
    /// The findings that follow from the fault: names of conditions, of checks, or `ready/` with a readiness check.
    pub explains: &'static [&'static str],
    /// The conditions that follow from the fault if they concern one of its datanodes.
    pub explains_on_node: &'static [&'static str],
    /// Whether the leader cannot store anything, so that no other remedy can work.
    pub blocks_store: bool,
    /// Whether the fault can be the reason why no replica leads.
    pub prevents_leader: bool,
    /// Whether the fault keeps regions from failing over.
    pub holds_regions: bool,
}

impl Effects {
    /// The effects of a fault that explains no other one.
    pub const NONE: Effects = Effects::root(u8::MAX, &[]);

    const fn root(rank: u8, explains: &'static [&'static str]) -> Effects {
        Effects {
            rank,
            explains,
            explains_on_node: &[],
            blocks_store: false,
            prevents_leader: false,
            holds_regions: false,
        }
    }

    const fn on_node(self, explains_on_node: &'static [&'static str]) -> Effects {
        Effects { explains_on_node, ..self }
    }

    const fn blocks_store(self) -> Effects {
        Effects { blocks_store: true, ..self }
    }

    const fn prevents_leader(self) -> Effects {
        Effects { prevents_leader: true, ..self }
    }

    const fn holds_regions(self) -> Effects {
        Effects { holds_regions: true, ..self }
    }

    /// Returns the effects of the condition or check with this name.
    pub fn of_finding(name: &str) -> Effects {
        let of_check = || CHECKS.iter().find(|(check, _)| *check == name).map(|(_, effects)| *effects);
        Kind::named(name).map(Kind::effects).or_else(of_check).unwrap_or(Effects::NONE)
    }

    /// Returns whether the finding with this name follows from the fault.
    pub fn leads_to(&self, name: &str, has_leader: bool) -> bool {
        self.explains.contains(&name)
            || (self.prevents_leader && !has_leader && WITHOUT_LEADER.contains(&name))
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::health_verdict::CauseCode;

    use super::*;

    #[test]
    fn each_cause_has_one_row_with_a_situation() {
        for code in CauseCode::ALL {
            assert_eq!(CAUSES.iter().filter(|row| row.code == *code).count(), 1, "{code:?}");
            assert!(Situation::ALL.iter().any(|it| it.code() == *code), "{code:?}");
        }
    }

    #[test]
    fn a_row_explains_only_findings_that_exist() {
        let checks =
            [WITHOUT_LEADER, WITHOUT_STORE, &["ready/installation", "space", "configuration", "room"]];
        let rows = Kind::ALL.iter().map(|kind| kind.effects()).chain(CAUSES.iter().map(|row| row.effects));
        for effects in rows.chain(CHECKS.iter().map(|(_, effects)| *effects)) {
            for name in effects.explains {
                assert!(Kind::named(name).is_some() || checks.concat().contains(name), "{name}");
            }
            assert!(effects.explains_on_node.iter().all(|name| Kind::named(name).is_some()), "{effects:?}");
        }
    }

    #[test]
    fn a_value_is_not_taken_for_a_placeholder() {
        let advice = Situation::StartSidecar.advice(&[("keyspace", "{where}"), ("where", " in zone a")]);
        assert_eq!(advice, "Start a sidecar of keyspace {where} in zone a.");
    }
}
