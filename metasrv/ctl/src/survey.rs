//! Queries all replicas concurrently. Works with or without a leader.
//!
//! The first round queries the replicas on the command line for their status and member list. The second
//! round queries any other replica in those responses, so one address is enough to see the whole cluster.
//! Each status is kept as its replica reported it, unless the replica belongs to another cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use metasrv_base::clock::wall_clock_ms;
use metasrv_client::{ClientError, Identity, parse_address};
use metasrv_proto::admin::GetStatusResponse;
use metasrv_report::clusters::find_strangers;
use metasrv_report::survey::MAX_ELECTION_TIME;
pub use metasrv_report::survey::{Replica, Survey};

use crate::session::Session;

/// Interval between surveys while an election is undecided.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time limit of the second query of a replica in an overload.
const OVERLOADED_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries the configured replicas, and then all other replicas that they know.
///
/// # Errors
/// [`ClientError::NobodyReachable`] if no replica responds, or [`ClientError::SeveralClusters`].
pub async fn query_all(session: &Session) -> Result<Survey, ClientError> {
    let named = session.client.peers().to_vec();
    let mut survey = Survey { replicas: query_replicas(session, named).await };
    set_strangers_aside(session, &mut survey)?;
    let mentioned = unqueried_addrs(&survey);
    survey.replicas.extend(query_replicas(session, mentioned).await);
    if is_overloaded(&survey) {
        let (answered, silent): (Vec<_>, Vec<_>) =
            survey.replicas.into_iter().partition(|it| it.status.is_ok());
        let patient = session.with_replica_timeout(OVERLOADED_TIMEOUT)?;
        survey.replicas = answered;
        survey
            .replicas
            .extend(query_replicas(&patient, silent.into_iter().map(|it| it.addr).collect()).await);
    }
    set_strangers_aside(session, &mut survey)?;
    survey.dedup_replicas();
    if survey.replicas.iter().any(|replica| replica.status.is_ok()) {
        return Ok(survey);
    }
    let why = survey.replicas.iter().filter_map(|replica| replica.status.as_ref().err());
    let why: Vec<String> = why.cloned().collect();
    // Only the text of each transport error is kept, and that text includes the gRPC status code.
    if let Some((_, refusal)) = why.iter().find_map(|why| why.split_once("PermissionDenied: ")) {
        return Err(ClientError::Refused(refusal.to_owned()));
    }
    Err(ClientError::NobodyReachable { why: why.join("; ") })
}

/// Replaces the responses of other clusters' replicas with an error that names both clusters.
fn set_strangers_aside(session: &Session, survey: &mut Survey) -> Result<(), ClientError> {
    let statuses: Vec<_> =
        survey.replicas.iter().filter_map(|it| Some((it.addr.as_str(), it.status.as_ref().ok()?))).collect();
    let strangers = find_strangers(&statuses, session.client.peers(), session.client.config().pin);
    let strangers =
        strangers.map_err(|all| match (ClientError::several_clusters(all), survey.differing_prefixes()) {
            (error, Some(cause)) => ClientError::Refused(format!("{error}. The {cause}")),
            (error, None) => error,
        });
    for (addr, why) in strangers? {
        for replica in survey.replicas.iter_mut().filter(|replica| replica.addr == addr) {
            *replica = Replica::new(addr.clone(), Err(why.clone()), Default::default());
        }
    }
    Ok(())
}

/// Queries the missing replicas, and adds those that respond: they are running, but are not in the election.
pub async fn query_missing(session: &Session, survey: &mut Survey) {
    let is_queried = |addr: &String| survey.replicas.iter().any(|replica| replica.addr == *addr);
    let missing = survey.missing_replicas().into_iter().filter(|gone| !is_queried(&gone.addr));
    let (names, addrs): (Vec<_>, Vec<_>) = missing.map(|gone| (gone.name.clone(), gone.addr.clone())).unzip();
    for (name, replica) in names.into_iter().zip(query_replicas(session, addrs).await) {
        // The address may belong to another process by now.
        let identity = |status: &GetStatusResponse| Identity::new(status.installation, status.lineage);
        let is_own =
            |status: &GetStatusResponse| survey.statuses().all(|it| identity(it).matches(identity(status)));
        if replica.status.as_ref().is_ok_and(|status| status.name == name && is_own(status)) {
            survey.replicas.push(replica);
        }
    }
}

/// Queries all replicas for a health verdict, waiting briefly for a running election.
///
/// While standbys name a leader that does not respond, it is unknown when lease renewals stopped. The survey
/// is repeated until they have replaced that leader, or have detected that etcd is unreachable.
///
/// # Errors
/// [`ClientError::NobodyReachable`] if no replica responds.
pub async fn query_after_election(session: &Session) -> Result<Survey, ClientError> {
    let until = tokio::time::Instant::now() + MAX_ELECTION_TIME.min(session.time_left() / 2);
    loop {
        let survey = query_all(session).await?;
        let assessments = || survey.statuses().filter_map(|status| status.assessment.as_ref());
        let is_open = survey.leader().is_none()
            && survey.reported_leader().is_some()
            && !survey.is_leader_overloaded()
            && assessments().any(|assessment| assessment.causes.is_empty());
        if !is_open || tokio::time::Instant::now() >= until {
            return Ok(survey);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether no leader has responded, although it may only be slow.
fn is_overloaded(survey: &Survey) -> bool {
    let has_timed_out = |it: &Replica| it.status.as_ref().is_err_and(|why| why.ends_with("did not respond"));
    survey.leader().is_none() && (survey.is_leader_overloaded() || survey.replicas.iter().all(has_timed_out))
}

fn names(survey: &Survey) -> impl Iterator<Item = &str> {
    survey.statuses().map(|status| status.name.as_str())
}

/// Returns the addresses in the responses that were not queried yet. Skips replicas that responded at another
/// address.
fn unqueried_addrs(survey: &Survey) -> Vec<String> {
    let asked: BTreeSet<&str> = survey.replicas.iter().map(|replica| replica.addr.as_str()).collect();
    let answered: BTreeSet<&str> = names(survey).collect();
    let members = survey
        .replicas
        .iter()
        .flat_map(|replica| &replica.members)
        .map(|member| (member.name.as_str(), member.addr.as_str()));
    let leaders = survey.statuses().map(|status| (status.leader_name.as_str(), status.leader_addr.as_str()));
    let new: BTreeSet<String> = members
        .chain(leaders)
        .filter(|(name, _)| !answered.contains(name))
        .filter_map(|(_, addr)| parse_address(addr).ok())
        .filter(|addr| !asked.contains(addr.as_str()))
        .collect();
    new.into_iter().collect()
}

/// Queries these addresses concurrently, each within the client's timeout for one replica.
async fn query_replicas(session: &Session, addrs: Vec<String>) -> Vec<Replica> {
    let admin = session.admin();
    let asked = addrs.into_iter().map(async |addr| {
        let status = async {
            let asked_ms = wall_clock_ms();
            let status = admin.status_of(&addr).await.map_err(|error| error.to_string());
            (clock_offset_bounds(status.as_ref().ok(), asked_ms, wall_clock_ms()), status)
        };
        let ((ahead_ms, status), membership) = join(status, admin.membership_of(&addr)).await;
        Replica { ahead_ms, ..Replica::new(addr, status, membership.unwrap_or_default()) }
    });
    join_all(asked).await
}

/// Returns bounds on how far a replica's clock is ahead of the local one. The replica read its clock between
/// the request and the response.
fn clock_offset_bounds(
    status: Option<&GetStatusResponse>,
    asked_ms: u64,
    answered_ms: u64,
) -> Option<(i64, i64)> {
    let read_ms = status.map(|status| status.wall_clock_ms).filter(|read_ms| *read_ms > 0)?;
    let from = |here_ms: u64| i64::try_from(i128::from(read_ms) - i128::from(here_ms)).ok();
    Some((from(answered_ms)?, from(asked_ms)?))
}

#[cfg(test)]
pub mod tests {
    use metasrv_proto::admin::Member;
    use metasrv_report::survey::ReportedLeader;

    use metasrv_proto::admin::Assessment;

    use super::*;

    /// Returns the survey entry of a replica that responded.
    pub fn reachable_replica(name: &str, role: &str, term: u64, leader: &str) -> Replica {
        let addr = |name: &str| if name.is_empty() { String::new() } else { format!("{name}:3002") };
        let status = GetStatusResponse {
            name: name.to_owned(),
            role: role.to_owned(),
            term,
            leader_name: leader.to_owned(),
            leader_addr: addr(leader),
            assessment: (role == "leader")
                .then(|| Assessment { verdict: "healthy".to_owned(), ..Assessment::default() }),
            ..GetStatusResponse::default()
        };
        Replica::new(addr(name), Ok(status), Default::default())
    }

    /// Returns the survey entry of an unreachable replica.
    pub fn unreachable_replica(name: &str) -> Replica {
        let addr = format!("{name}:3002");
        let why = "connection refused".to_owned();
        let status = Err(ClientError::Transport { addr: addr.clone(), why }.to_string());
        Replica::new(addr, status, Default::default())
    }

    fn member(name: &str, term: u64) -> Member {
        Member { name: name.to_owned(), addr: format!("{name}:3002"), term, ..Member::default() }
    }

    #[test]
    fn of_two_that_say_they_lead_the_higher_term_does() {
        let replicas =
            vec![reachable_replica("a", "leader", 3, "a"), reachable_replica("b", "leader", 4, "b")];
        let survey = Survey { replicas };
        assert_eq!(survey.leader().map(|leader| leader.name.as_str()), Some("b"));
        assert_eq!(survey.reported_leader(), None, "their own word is not the word of others");
    }

    #[test]
    fn without_a_leader_the_others_name_the_last_one_they_saw() {
        let replicas = vec![
            reachable_replica("a", "follower", 3, "c"),
            reachable_replica("b", "candidate", 0, ""),
            unreachable_replica("c"),
        ];
        let survey = Survey { replicas };
        assert!(survey.leader().is_none());
        let named = ReportedLeader { name: "c".to_owned(), addr: "c:3002".to_owned(), term: 3 };
        assert_eq!(survey.reported_leader(), Some(named));
    }

    #[test]
    fn whoever_is_mentioned_and_was_not_asked_is_asked_once() {
        let mut localhost = reachable_replica("a", "follower", 3, "c");
        localhost.addr = "localhost:3002".to_owned();
        localhost.members = vec![member("a", 0), member("b", 0), member("c", 3)];
        localhost.members.push(Member { addr: "no address".to_owned(), ..member("d", 0) });
        let survey = Survey { replicas: vec![localhost, unreachable_replica("b")] };
        assert_eq!(unqueried_addrs(&survey), ["c:3002"], "a answered elsewhere, b was asked, d cannot be");
    }

    #[test]
    fn the_time_of_a_call_is_no_difference_of_clocks() {
        let status = GetStatusResponse { wall_clock_ms: 5_000, ..GetStatusResponse::default() };
        assert_eq!(clock_offset_bounds(Some(&status), 3_000, 6_500), Some((-1_500, 2_000)));
        assert_eq!(clock_offset_bounds(Some(&GetStatusResponse::default()), 3_000, 6_500), None);
    }

    #[test]
    fn members_come_from_whoever_has_seen_most() {
        let mut stale = reachable_replica("a", "follower", 2, "a");
        stale.members = vec![member("a", 2), member("b", 0), member("c", 0)];
        let mut current = reachable_replica("b", "leader", 3, "b");
        current.members = vec![member("b", 3), member("c", 0)];
        let survey = Survey { replicas: vec![stale, current, unreachable_replica("c")] };
        assert_eq!(survey.members().len(), 2);
        assert_eq!(survey.members()[0].name, "b");
    }
}
