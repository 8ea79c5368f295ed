//! Chooses the one cure that the tools offer for a list of causes.
//!
//! | first rule that applies | cure |
//! | --- | --- |
//! | etcd does not answer | that of `etcd_silent`, because no command works without etcd |
//! | no datanode can take the regions, no command changes that, and etcd has space | that of `no_target` |
//! | commands remove obstacles to a failover | all these commands, joined by `&&` |
//! | otherwise | that of the first cause that does not end by itself, or else of the first cause |

use metasrv_base::conditions;
use metasrv_base::fault_table::CAUSES;
use metasrv_core::health_verdict::CauseCode;
use metasrv_proto::admin::Condition;
use serde::Serialize;

use super::text::non_empty;
use super::verdict::CauseRow;

/// The action that ends a fault. The JSON field names are stable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Cure {
    /// Text that says when `command` is safe to run. If there is no command, the text says what to do
    /// instead.
    pub advice: String,
    /// A shell command that fixes the fault, and that you can run as printed. Null if the fault needs a
    /// manual repair, or will end by itself.
    pub command: Option<String>,
}

impl Cure {
    /// Creates a cure that consists of instructions for a person.
    pub fn manual(advice: impl Into<String>) -> Cure {
        Cure { advice: advice.into(), command: None }
    }
}

impl From<&Condition> for Cure {
    fn from(condition: &Condition) -> Cure {
        Cure {
            advice: conditions::advice(condition).to_owned(),
            command: non_empty(condition.command.clone()),
        }
    }
}

impl From<&CauseRow> for Cure {
    fn from(cause: &CauseRow) -> Cure {
        let command = cause.command.clone();
        let fallback =
            if command.is_some() { "Run this command." } else { "Run `metactl doctor` for details." };
        Cure { advice: cause.advice.as_deref().unwrap_or(fallback).to_owned(), command }
    }
}

/// Returns the cure that restores writes, or `None` if there are no causes.
///
/// The first matching rule decides:
///
/// 1. If etcd is down or rejects writes, repair etcd. No other cure works without etcd.
/// 2. If no running datanode can take the regions, and no command can make one eligible, start a datanode.
/// 3. If commands can unblock the failover, run them all. They are joined into one line.
/// 4. Otherwise, use the cure of the first cause that will not end by itself.
pub fn choose(causes: &[CauseRow]) -> Option<Cure> {
    let with_code = |code: CauseCode| causes.iter().filter(move |cause| cause.code == code.name());
    let dead_end = with_code(CauseCode::NoTarget)
        .find(|cause| cause.command.is_none())
        .filter(|_| with_code(CauseCode::EtcdFull).next().is_none());
    if let Some(cause) = with_code(CauseCode::EtcdSilent).next().or(dead_end) {
        return Some(cause.into());
    }
    let holding = CAUSES.iter().filter(|entry| entry.effects.holds_regions).map(|entry| entry.code);
    let obstacles = holding.flat_map(with_code).filter(|cause| cause.command.is_some());
    chain(obstacles.map(Cure::from)).or_else(|| {
        let needs_action = |cause: &&CauseRow| !cause.ends_by_itself();
        causes.iter().find(needs_action).or(causes.first()).map(Cure::from)
    })
}

/// Joins cures into one that has every sentence and every command once.
fn chain(cures: impl Iterator<Item = Cure>) -> Option<Cure> {
    let (mut advice, mut commands) = (Vec::new(), Vec::new());
    for cure in cures {
        for sentence in cure.advice.split_inclusive(". ").map(|it| it.trim_end().to_owned()) {
            if !advice.contains(&sentence) {
                advice.push(sentence);
            }
        }
        if let Some(command) = cure.command.filter(|command| !commands.contains(command)) {
            commands.push(command);
        }
    }
    // A command with further flags includes the plain one, which would undo it if it ran later.
    let is_included = |command: &&String| commands.iter().any(|it| it.starts_with(&format!("{command} --")));
    let needed: Vec<&str> = commands.iter().filter(|it| !is_included(it)).map(String::as_str).collect();
    (!needed.is_empty()).then(|| Cure { advice: advice.join(" "), command: Some(needed.join(" && ")) })
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::Cause;

    use super::*;
    use crate::verdict::cause_rows;

    const LOST: (&str, &str) = ("node_lost", "");
    const PAUSED: (&str, &str) = ("failover_paused", "resume");

    fn cause((code, command): (&str, &str)) -> Cause {
        Cause { code: code.into(), advice: format!("{code}."), command: command.into(), ..Cause::default() }
    }

    fn chosen(causes: &[(&str, &str)]) -> (String, String) {
        let cure = choose(&cause_rows(causes.iter().copied().map(cause).collect())).unwrap();
        (cure.advice, cure.command.unwrap_or_default())
    }

    #[test]
    fn the_obstacle_is_cured_instead_of_the_first_cause() {
        assert_eq!(choose(&[]), None);
        assert_eq!(chosen(&[LOST]), ("node_lost.".into(), String::new()));
        assert_eq!(chosen(&[LOST, PAUSED]), ("failover_paused.".into(), "resume".into()));
    }

    #[test]
    fn several_obstacles_give_one_command_with_every_condition() {
        let (advice, command) = chosen(&[
            LOST,
            ("maintenance", "off"),
            PAUSED,
            ("too_many_silent", "resume --for 10m"),
            ("no_target", "uncordon"),
        ]);
        assert_eq!(command, "uncordon && off && resume --for 10m");
        assert_eq!(advice, "no_target. maintenance. failover_paused. too_many_silent.");
    }

    #[test]
    fn no_command_is_offered_that_cannot_restore_writes() {
        assert_eq!(chosen(&[LOST, PAUSED, ("no_target", "")]), ("no_target.".into(), String::new()));
        assert_eq!(chosen(&[("etcd_silent", ""), LOST, PAUSED]), ("etcd_silent.".into(), String::new()));
        assert_eq!(chosen(&[("etcd_full", "reclaim"), LOST, ("no_target", "")]).1, "reclaim");
    }

    #[test]
    fn a_fault_that_stays_comes_before_one_that_ends_by_itself() {
        let causes = vec![Cause { until_ms: 1, ..cause(LOST) }, cause(("restore_held", "confirm"))];
        assert_eq!(choose(&cause_rows(causes)).unwrap().command.as_deref(), Some("confirm"));
    }
}
