//! The status responses of all replicas, kept side by side. Each is shown as its replica reported it.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_base::fault_table::{Effects, Kind};
use metasrv_proto::admin::{
    Condition, FollowerView, GetStatusResponse, ListMembersResponse, Member, MissingMember,
};

/// Upper bound on the time to replace a dead leader, including the expiry of its etcd lease.
pub const MAX_ELECTION_TIME: Duration = Duration::from_secs(6);

/// Age at which a standby's information about the leader no longer describes the present. Standbys read the
/// election twice a second.
pub const STALE_AFTER_MS: u64 = 3_000;

/// The result of querying every replica for its status.
pub struct Survey {
    /// One entry per replica. Replicas configured by the caller come before discovered ones.
    pub replicas: Vec<Replica>,
}

/// The result of querying one replica.
pub struct Replica {
    /// The address that was queried.
    pub addr: String,
    /// The replica's status, or the error message if the call failed.
    pub status: Result<GetStatusResponse, String>,
    /// The cluster members known to this replica, including itself.
    pub members: Vec<Member>,
    /// The replicas that this replica has seen leave the election without a replacement.
    pub missing: Vec<MissingMember>,
    /// Lower and upper bound on how far the replica's wall clock is ahead of the local one, in milliseconds.
    /// `None` if the replica did not report its time.
    pub ahead_ms: Option<(i64, i64)>,
}

impl Replica {
    /// Creates the entry from a replica's responses. Pass an empty `membership` if that call failed.
    pub fn new(
        addr: String,
        status: Result<GetStatusResponse, String>,
        membership: ListMembersResponse,
    ) -> Replica {
        Replica { addr, status, members: membership.members, missing: membership.missing, ahead_ms: None }
    }

    fn is_stale(&self) -> bool {
        self.status.as_ref().is_ok_and(is_stale)
    }
}

/// A leader as reported by other replicas, not confirmed by the leader itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReportedLeader {
    /// The leader's replica name.
    pub name: String,
    /// The leader's address, as other replicas report it.
    pub addr: String,
    /// The leader's term, a number that increases with each election.
    pub term: u64,
}

impl Survey {
    /// Keeps only the first entry of each replica. Two addresses can reach the same replica, for example
    /// through a load balancer.
    pub fn dedup_replicas(&mut self) {
        let mut known = BTreeSet::new();
        self.replicas.retain(|replica| match &replica.status {
            Ok(status) => known.insert((status.name.clone(), status.advertise_addr.clone())),
            Err(_) => true,
        });
    }

    /// Returns the status of the replica that reports itself as leader. If several do, the highest term wins:
    /// a partitioned former leader may not have noticed its replacement yet.
    pub fn leader(&self) -> Option<&GetStatusResponse> {
        self.statuses().filter(|status| status.role == "leader").max_by_key(|status| status.term)
    }

    /// Returns the leader that the standbys report. Used when no replica reports itself as leader.
    pub fn reported_leader(&self) -> Option<ReportedLeader> {
        self.statuses()
            .filter(|status| status.role != "leader" && !status.leader_addr.is_empty())
            .max_by_key(|status| status.term)
            .map(|status| ReportedLeader {
                name: status.leader_name.clone(),
                addr: status.leader_addr.clone(),
                term: status.term,
            })
    }

    /// Returns the time since any responding replica read the election, if no replica leads and that time
    /// exceeds [`STALE_AFTER_MS`]. The member list and the reported leader then describe the past.
    pub fn stale_election_ms(&self) -> Option<u64> {
        let age = self.statuses().filter_map(|status| status.seen_ms_ago).min();
        age.filter(|age| *age >= STALE_AFTER_MS && self.leader().is_none())
    }

    /// Returns the replicas that have left the election without a replacement and do not respond, by name.
    /// A replica that restarted recently has not seen them leave, so the lists of all replicas are merged.
    pub fn missing_replicas(&self) -> Vec<&MissingMember> {
        let is_back = |gone: &&MissingMember| {
            self.statuses().any(|status| status.name == gone.name)
                || self.members().iter().any(|member| member.name == gone.name)
        };
        // A replica that is cut off from etcd would miss the arrival of a replacement.
        let current = self.replicas.iter().filter(|it| !it.is_stale() || self.stale_election_ms().is_some());
        let mut missing: Vec<_> =
            current.flat_map(|replica| &replica.missing).filter(|gone| !is_back(gone)).collect();
        missing.sort_by_key(|gone| (&gone.name, gone.since_ms));
        missing.dedup_by(|later, first| later.name == first.name);
        missing
    }

    /// Returns the standby with the highest store revision, and that standby's revision and age.
    pub fn most_current_standby(&self) -> Option<(&GetStatusResponse, FollowerView)> {
        self.statuses()
            .filter_map(|status| Some((status, status.follower?)))
            .max_by_key(|(_, view)| view.revision)
    }

    /// Returns the most current member list: one that is not stale, with the highest term, and then the most
    /// members.
    pub fn members(&self) -> &[Member] {
        let furthest = self.replicas.iter().max_by_key(|replica| {
            let term = replica.members.iter().map(|member| member.term).max();
            (!replica.members.is_empty(), !replica.is_stale(), term, replica.members.len())
        });
        furthest.map(|replica| replica.members.as_slice()).unwrap_or_default()
    }

    /// Returns each distinct problem that replicas report, with the name of one reporting replica. Root
    /// causes come first, and warnings last.
    pub fn conditions(&self) -> Vec<(&str, &Condition)> {
        let mut found: Vec<(&str, &Condition)> = Vec::new();
        // Sort by name, so that every tool names the same reporting replica regardless of query order.
        let mut answers: Vec<_> = self.statuses().collect();
        answers.sort_by_key(|status| &status.name);
        for (name, condition) in answers
            .into_iter()
            .flat_map(|status| status.conditions.iter().map(|it| (status.name.as_str(), it)))
        {
            let is_same = |(_, known): &(&str, &Condition)| {
                (&known.name, &known.subject) == (&condition.name, &condition.subject)
            };
            if !found.iter().any(is_same) {
                found.push((name, condition));
            }
        }
        found.sort_by_key(|(_, condition)| {
            (condition.severity == "warning", Effects::of_finding(&condition.name).rank)
        });
        found
    }

    /// Returns whether a replica reports that the leader is overloaded.
    pub fn is_leader_overloaded(&self) -> bool {
        self.statuses()
            .flat_map(|status| &status.conditions)
            .any(|it| it.name == Kind::LeaderOverloaded.name())
    }

    /// Returns a description of the problem if replicas use different etcd prefixes. Such replicas share no
    /// state, and each prefix may have its own leader.
    pub fn differing_prefixes(&self) -> Option<String> {
        let prefixes: Vec<(&str, &str)> = self
            .statuses()
            .filter(|status| !status.prefix.is_empty())
            .map(|status| (status.name.as_str(), status.prefix.as_str()))
            .collect();
        let (_, first) = prefixes.first()?;
        let differ = prefixes.iter().any(|(_, prefix)| prefix != first);
        let each: Vec<String> =
            prefixes.iter().map(|(name, prefix)| format!("{name} has {prefix}")).collect();
        differ.then(|| {
            format!(
                "replicas have different prefixes, so they form separate clusters: {}. All need the same --prefix",
                each.join(", ")
            )
        })
    }

    /// Returns the statuses of the replicas that responded.
    pub fn statuses(&self) -> impl Iterator<Item = &GetStatusResponse> {
        self.replicas.iter().filter_map(|replica| replica.status.as_ref().ok())
    }
}

/// Returns whether a standby's information about the leader is too old to describe the present.
pub fn is_stale(status: &GetStatusResponse) -> bool {
    status.seen_ms_ago.is_some_and(|age| age >= STALE_AFTER_MS)
}

/// Formats a condition as one line, with the name of the replica that reports it.
pub fn describe_condition(replica: &str, condition: &Condition) -> String {
    let Condition { name, subject, what, .. } = condition;
    match subject.is_empty() {
        true => format!("{name}: {what} (reported by {replica})"),
        false => format!("{name}: {}: {what} (reported by {replica})", describe_subject(subject)),
    }
}

/// Formats a condition's subject for a sentence: `datanode-7/3` becomes `datanode 3 of cluster 7`.
pub fn describe_subject(subject: &str) -> String {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let Some(id) = subject.strip_prefix("datanode-") else { return subject.to_owned() };
    match id.split_once('/') {
        Some((cluster, id)) if is_number(cluster) && is_number(id) => {
            format!("datanode {id} of cluster {cluster}")
        }
        None if is_number(id) => format!("datanode {id}"),
        _ => subject.to_owned(),
    }
}
