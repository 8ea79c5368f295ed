//! Every replica asked at once, whether there is a leader or not.
//!
//! The replicas that were named on the command line are asked for their own status and for the replicas that they know
//! of. Whoever is mentioned in an answer and was not named is asked in a second round, so that one address is enough to
//! see the whole cluster. Nothing here is a decision: it is what the replicas say, and each is shown with its own words.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use metasrv::clock::wall_clock_ms;
use metasrv::report::survey::ELECTION;
pub use metasrv::report::survey::{Replica, Survey};
use metasrv_client::{ClientError, parse_address};
use metasrv_proto::admin::GetStatusResponse;

use crate::session::Session;

/// Between two looks at an election.
const AGAIN: Duration = Duration::from_millis(50);

/// Asks them all.
///
/// # Errors
/// [`ClientError::NobodyReachable`] if none answers.
pub async fn take(session: &Session) -> Result<Survey, ClientError> {
    let named = session.client.peers().to_vec();
    let mut survey = Survey { replicas: ask(session, named).await };
    let mentioned = mentioned(&survey);
    survey.replicas.extend(ask(session, mentioned).await);
    survey.list_each_once();
    if survey.replicas.iter().any(|replica| replica.status.is_ok()) {
        return Ok(survey);
    }
    let why = survey.replicas.iter().filter_map(|replica| replica.status.as_ref().err());
    let why: Vec<String> = why.cloned().collect();
    // A call to one replica has no other error than that of its transport, which names the code.
    if let Some((_, refusal)) = why.iter().find_map(|why| why.split_once("PermissionDenied: ")) {
        return Err(ClientError::Refused(refusal.to_owned()));
    }
    Err(ClientError::NobodyReachable { why: why.join("; ") })
}

/// The same for a verdict. While the others name a leader that does not answer, nobody knows since when leases are not renewed: it waits until they have
/// replaced it, or have noticed that etcd is silent.
///
/// # Errors
/// As [`take`].
pub async fn take_settled(session: &Session) -> Result<Survey, ClientError> {
    let until = tokio::time::Instant::now() + ELECTION.min(session.left() / 2);
    loop {
        let survey = take(session).await?;
        let said = || survey.answers().filter_map(|status| status.assessment.as_ref());
        let is_open = survey.leader().is_none()
            && survey.named_leader().is_some()
            && said().any(|said| said.causes.is_empty());
        if !is_open || tokio::time::Instant::now() >= until {
            return Ok(survey);
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn names(survey: &Survey) -> impl Iterator<Item = &str> {
    survey.answers().map(|status| status.name.as_str())
}

/// Addresses from answers that were not asked yet, and do not belong to a replica that answered elsewhere.
fn mentioned(survey: &Survey) -> Vec<String> {
    let asked: BTreeSet<&str> = survey.replicas.iter().map(|replica| replica.addr.as_str()).collect();
    let answered: BTreeSet<&str> = names(survey).collect();
    let members = survey
        .replicas
        .iter()
        .flat_map(|replica| &replica.members)
        .map(|member| (member.name.as_str(), member.addr.as_str()));
    let leaders = survey.answers().map(|status| (status.leader_name.as_str(), status.leader_addr.as_str()));
    let new: BTreeSet<String> = members
        .chain(leaders)
        .filter(|(name, _)| !answered.contains(name))
        .filter_map(|(_, addr)| parse_address(addr).ok())
        .filter(|addr| !asked.contains(addr.as_str()))
        .collect();
    new.into_iter().collect()
}

/// Asks these replicas, all at once, each within the client's deadline for one replica.
async fn ask(session: &Session, addrs: Vec<String>) -> Vec<Replica> {
    let admin = session.admin();
    let asked = addrs.into_iter().map(async |addr| {
        let status = async {
            let asked_ms = wall_clock_ms();
            let status = admin.status_of(&addr).await.map_err(|error| error.to_string());
            (ahead(status.as_ref().ok(), asked_ms, wall_clock_ms()), status)
        };
        let ((ahead_ms, status), members) = join(status, admin.members_of(&addr)).await;
        Replica { members: members.unwrap_or_default(), status, addr, ahead_ms }
    });
    join_all(asked).await
}

/// A replica read its clock at some instant between the question and the answer.
fn ahead(status: Option<&GetStatusResponse>, asked_ms: u64, answered_ms: u64) -> Option<(i64, i64)> {
    let read_ms = status.map(|status| status.wall_clock_ms).filter(|read_ms| *read_ms > 0)?;
    let from = |here_ms: u64| i64::try_from(i128::from(read_ms) - i128::from(here_ms)).ok();
    Some((from(answered_ms)?, from(asked_ms)?))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use metasrv::report::survey::Named;
    use metasrv_proto::admin::Member;

    /// A replica that answers.
    pub fn answer(name: &str, role: &str, term: u64, leader: &str) -> Replica {
        let addr = |name: &str| if name.is_empty() { String::new() } else { format!("{name}:3002") };
        let status = GetStatusResponse {
            name: name.to_owned(),
            role: role.to_owned(),
            term,
            leader_name: leader.to_owned(),
            leader_addr: addr(leader),
            ..GetStatusResponse::default()
        };
        Replica { addr: addr(name), status: Ok(status), members: Vec::new(), ahead_ms: None }
    }

    /// A replica that does not.
    pub fn silence(name: &str) -> Replica {
        let addr = format!("{name}:3002");
        let why = "connection refused".to_owned();
        let status = Err(ClientError::Transport { addr: addr.clone(), why }.to_string());
        Replica { status, addr, members: Vec::new(), ahead_ms: None }
    }

    fn member(name: &str, term: u64) -> Member {
        Member { name: name.to_owned(), addr: format!("{name}:3002"), term, ..Member::default() }
    }

    #[test]
    fn of_two_that_say_they_lead_the_higher_term_does() {
        let replicas = vec![answer("a", "leader", 3, "a"), answer("b", "leader", 4, "b")];
        let survey = Survey { replicas };
        assert_eq!(survey.leader().map(|leader| leader.name.as_str()), Some("b"));
        assert_eq!(survey.named_leader(), None, "their own word is not the word of others");
    }

    #[test]
    fn without_a_leader_the_others_name_the_last_one_they_saw() {
        let replicas = vec![answer("a", "follower", 3, "c"), answer("b", "candidate", 0, ""), silence("c")];
        let survey = Survey { replicas };
        assert!(survey.leader().is_none());
        let named = Named { name: "c".to_owned(), addr: "c:3002".to_owned(), term: 3 };
        assert_eq!(survey.named_leader(), Some(named));
    }

    #[test]
    fn whoever_is_mentioned_and_was_not_asked_is_asked_once() {
        let mut localhost = answer("a", "follower", 3, "c");
        localhost.addr = "localhost:3002".to_owned();
        localhost.members = vec![member("a", 0), member("b", 0), member("c", 3)];
        localhost.members.push(Member { addr: "no address".to_owned(), ..member("d", 0) });
        let survey = Survey { replicas: vec![localhost, silence("b")] };
        assert_eq!(mentioned(&survey), ["c:3002"], "a answered elsewhere, b was asked, d cannot be");
    }

    #[test]
    fn the_time_of_a_call_is_no_difference_of_clocks() {
        let status = GetStatusResponse { wall_clock_ms: 5_000, ..GetStatusResponse::default() };
        assert_eq!(ahead(Some(&status), 3_000, 6_500), Some((-1_500, 2_000)));
        assert_eq!(ahead(Some(&GetStatusResponse::default()), 3_000, 6_500), None, "an older version");
    }

    #[test]
    fn members_come_from_whoever_has_seen_most() {
        let mut stale = answer("a", "follower", 2, "a");
        stale.members = vec![member("a", 2), member("b", 0), member("c", 0)];
        let mut current = answer("b", "leader", 3, "b");
        current.members = vec![member("b", 3), member("c", 0)];
        let survey = Survey { replicas: vec![stale, current, silence("c")] };
        assert_eq!(survey.members().len(), 2);
        assert_eq!(survey.members()[0].name, "b");
    }
}
