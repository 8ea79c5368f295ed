//! What all replicas say, put side by side. Nothing here is a decision: each replica is shown with its own words.

use std::time::Duration;

use metasrv_proto::admin::{Condition, FollowerView, GetStatusResponse, Member};

/// A leader that has died is replaced within this time, also where its lease in etcd has to run out.
pub const ELECTION: Duration = Duration::from_secs(6);

/// What was found out about every replica.
pub struct Survey {
    /// The replicas, the named ones first.
    pub replicas: Vec<Replica>,
}

/// What was found out about one replica.
pub struct Replica {
    /// Where it was asked.
    pub addr: String,
    /// What it says of itself, or why it does not.
    pub status: Result<GetStatusResponse, String>,
    /// The replicas that it knows of, itself included.
    pub members: Vec<Member>,
    /// How far its wall clock is ahead of this machine's, in milliseconds: at least, and at most. `None`: it does not say.
    pub ahead_ms: Option<(i64, i64)>,
}

/// A leader by the word of others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Named {
    /// Its name.
    pub name: String,
    /// Where it is said to be reached.
    pub addr: String,
    /// Its term.
    pub term: u64,
}

impl Survey {
    /// Two addresses may lead to one replica, as that of a load balancer does: the first is enough.
    pub fn list_each_once(&mut self) {
        let mut known = std::collections::BTreeSet::new();
        self.replicas.retain(|replica| match &replica.status {
            Ok(status) => known.insert((status.name.clone(), status.advertise_addr.clone())),
            Err(_) => true,
        });
    }

    /// The replica that says of itself that it leads; the one of the highest term where several do, because an old
    /// leader that was cut off may not have noticed yet.
    pub fn leader(&self) -> Option<&GetStatusResponse> {
        self.answers().filter(|status| status.role == "leader").max_by_key(|status| status.term)
    }

    /// The leader by the word of the others, for when it does not say so itself.
    pub fn named_leader(&self) -> Option<Named> {
        self.answers()
            .filter(|status| status.role != "leader" && !status.leader_addr.is_empty())
            .max_by_key(|status| status.term)
            .map(|status| Named {
                name: status.leader_name.clone(),
                addr: status.leader_addr.clone(),
                term: status.term,
            })
    }

    /// The follower that has seen most of the store, and where it stands.
    pub fn furthest_follower(&self) -> Option<(&GetStatusResponse, FollowerView)> {
        self.answers()
            .filter_map(|status| Some((status, status.follower?)))
            .max_by_key(|(_, view)| view.revision)
    }

    /// The replicas, as the one knows them that is furthest: it has seen the highest term, and most of the others.
    pub fn members(&self) -> &[Member] {
        let furthest = self.replicas.iter().max_by_key(|replica| {
            let term = replica.members.iter().map(|member| member.term).max();
            (term, replica.members.len())
        });
        furthest.map(|replica| replica.members.as_slice()).unwrap_or_default()
    }

    /// What each replica has found to be wrong, with the replica's name. What several have found stands once.
    pub fn conditions(&self) -> Vec<(&str, &Condition)> {
        let mut found: Vec<(&str, &Condition)> = Vec::new();
        // Every tool names the same witness, in whichever order it has asked.
        let mut answers: Vec<_> = self.answers().collect();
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
        found
    }

    /// What is wrong where replicas look under different prefixes: they share nothing, and each may have a leader.
    pub fn differing_prefixes(&self) -> Option<String> {
        let said: Vec<(&str, &str)> = self
            .answers()
            .filter(|status| !status.prefix.is_empty())
            .map(|status| (status.name.as_str(), status.prefix.as_str()))
            .collect();
        let (_, first) = said.first()?;
        let differ = said.iter().any(|(_, prefix)| prefix != first);
        let each: Vec<String> = said.iter().map(|(name, prefix)| format!("{name} has {prefix}")).collect();
        differ.then(|| {
            format!(
                "replicas have different prefixes and share nothing: {}. Correct --prefix of the wrong one",
                each.join(", ")
            )
        })
    }

    /// What those say that answer.
    pub fn answers(&self) -> impl Iterator<Item = &GetStatusResponse> {
        self.replicas.iter().filter_map(|replica| replica.status.as_ref().ok())
    }
}
