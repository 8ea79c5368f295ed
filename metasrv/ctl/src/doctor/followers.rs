//! The `doctor` check for followers. Its findings are warnings: a region without followers still has a writer.

use super::CheckOutcome;
use super::evidence::Evidence;

const CHECK: &str = "followers";

/// Checks that the wanted followers are warm. Returns `None` if no
/// followers are wanted, or if a condition of the leader already reports the finding.
pub fn check_followers(evidence: &Evidence) -> Option<CheckOutcome> {
    let survey = &evidence.survey;
    let leader = survey.leader()?;
    let conditions = survey.conditions();
    let is_raised = |name: &str| conditions.iter().any(|(_, condition)| condition.name == name);
    let (wanted, warm) = (leader.followers_wanted, leader.followers_warm);
    if wanted == 0 {
        return None;
    }
    let what = format!("{warm} of {wanted} warm");
    if warm >= wanted {
        return Some(CheckOutcome::ok(CHECK, what));
    }
    let remedy = "Wait for the followers to load, or start their datanodes. A region without a warm follower fails over cold.";
    (!is_raised("followers_missing")).then(|| CheckOutcome::warning(CHECK, what, remedy))
}
