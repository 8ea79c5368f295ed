//! The `doctor` check for followers. Its findings are warnings: a region without followers still has a writer.

use metasrv_base::format::format_list;
use metasrv_settings::shell;

use super::CheckOutcome;
use super::evidence::Evidence;

const CHECK: &str = "followers";

/// Checks that every replica supports followers, and that the wanted followers are warm. Returns `None` if no
/// followers are wanted, or if a condition of the leader already reports the finding.
pub fn check_followers(evidence: &Evidence) -> Option<CheckOutcome> {
    let survey = &evidence.survey;
    let leader = survey.leader()?;
    let conditions = survey.conditions();
    let is_raised = |name: &str| conditions.iter().any(|(_, condition)| condition.name == name);
    let older = survey.replicas_without_followers();
    if older.contains(leader.name.as_str()) {
        let newer = survey.members().iter().find(|member| !older.contains(member.name.as_str()));
        let command =
            newer.map(|member| format!("metactl leader transfer {}", shell::flag("to", &member.name)));
        return Some(
            check_older_leader(&leader.name, evidence.followers_on_standby.as_ref()?)?.with_command(command),
        );
    }
    let (wanted, warm) = (leader.followers_wanted, leader.followers_warm);
    if wanted == 0 {
        return None;
    }
    let is_reported = |replica: &&str| {
        conditions.iter().any(|(_, it)| it.name == "followers_unsupported" && it.subject == *replica)
    };
    if !older.iter().all(is_reported) {
        return Some(CheckOutcome::warning(
            CHECK,
            format!(
                "the version of {} does not support followers: under such a leader, datanodes close their followers",
                format_list(older)
            ),
            "Upgrade or stop the older replicas.",
        ));
    }
    let what = format!("{warm} of {wanted} warm");
    if warm >= wanted {
        return Some(CheckOutcome::ok(CHECK, what));
    }
    let remedy = "Wait for the followers to load, or start their datanodes. A region without a warm follower fails over cold.";
    (!is_raised("followers_missing")).then(|| CheckOutcome::warning(CHECK, what, remedy))
}

/// Reports a leader whose version has no followers, if a standby lists regions that want some.
fn check_older_leader(leader: &str, wanted: &Result<u64, String>) -> Option<CheckOutcome> {
    let what = match wanted {
        Ok(0) => return None,
        Ok(wanted) => format!(
            "{leader} leads, and its version does not support followers: 0 of {wanted} are open, so \
             failovers are cold"
        ),
        Err(error) => {
            format!(
                "{leader} leads, and its version does not support followers. Whether any are wanted is unknown: {error}"
            )
        }
    };
    let remedy = "Upgrade the leader, or transfer leadership to a newer replica.";
    Some(CheckOutcome::warning(CHECK, what, remedy))
}
