//! Decides which cluster a client belongs to, from the answers of the replicas that it has queried.
//!
//! A *copy* has the client's installation with another lineage. A copy of etcd's files can have the same lineage. Such a *twin*
//! shows itself by a leader that has led at the same time as another.
//!
//! | the client | the answers of its installation | result |
//! | --- | --- | --- |
//! | knows no lineage | agree | joins that cluster |
//! | knows no lineage | disagree | fails |
//! | knows its lineage | include its own cluster | stays |
//! | knows its lineage | are from one copy, at a configured address | joins it, if it has succeeded the client's cluster |
//!
//! Two signs show that a copy is the successor: its term began after the client last heard its own leader, and most configured
//! addresses lead to it. One sign is enough, unless an address is silent. A live cluster may be behind that address, so the
//! client then needs both signs, or waits for [`SILENCE_PATIENCE`].

use std::time::Duration;

use crate::guard::Rule;
use crate::identity::{Identity, InstallationPin};

/// Longest time for which a deposed leader and its successor both act: the default election TTL, and some slack.
pub const MAX_OVERLAP: Duration = Duration::from_secs(8);

/// Time after the last contact for which a silent address counts as a paused replica of the client's own cluster.
pub const SILENCE_PATIENCE: Duration = Duration::from_secs(15);

/// A leader, as a replica reports it or as a client has last heard it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sighting<'a> {
    /// The leader's advertised address.
    pub addr: &'a str,
    /// The leader's term.
    pub term: u64,
    /// In an answer: the time for which the replica has known the term. In a client's memory: the time since the contact.
    pub age: Duration,
}

/// The answer of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answer<'a> {
    /// The cluster that the replica belongs to.
    pub identity: Identity,
    /// Whether the client was configured with the replica's address.
    pub is_configured: bool,
    /// `None` if the replica knows no current leader.
    pub leader: Option<Sighting<'a>>,
}

/// A client's knowledge of its own cluster.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Memory<'a> {
    /// The cluster that the client belongs to so far.
    pub identity: Identity,
    /// The cluster that the client's settings name.
    pub pin: Option<InstallationPin>,
    /// The last leader that has answered a heartbeat.
    pub leader: Option<Sighting<'a>>,
    /// The time since that answer, or since the last current routes. `None` if this process has had neither.
    pub since_contact: Option<Duration>,
}

/// The relation of a replica to a client's cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kinship {
    /// Nothing tells the replica from those of the client's cluster.
    Own,
    /// The replica belongs to a copy or a twin.
    Copy,
    /// The replica belongs to another installation, or the pin excludes it.
    Foreign,
}

/// The result of [`choose`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Choice {
    /// The client keeps what it knows.
    Stay,
    /// The client belongs to this cluster from now on.
    Join(Identity),
    /// The replicas belong to several clusters, and nothing tells which one is meant.
    Refuse,
}

impl Memory<'_> {
    /// Classifies the replica that gave `answer`.
    pub fn kinship(&self, answer: &Answer<'_>) -> Kinship {
        let is_twin = self.leader.zip(answer.leader).is_some_and(|(own, theirs)| {
            let is_other = theirs.term > own.term || (theirs.term == own.term && theirs.addr != own.addr);
            is_other && theirs.age > own.age.saturating_add(MAX_OVERLAP)
        });
        if !self.identity.shares_installation(answer.identity)
            || self.pin.is_some_and(|pin| !pin.admits(answer.identity))
        {
            Kinship::Foreign
        } else if !self.identity.matches(answer.identity) || (is_twin && Rule::TwinIsACopy.is_enabled()) {
            Kinship::Copy
        } else {
            Kinship::Own
        }
    }
}

/// Decides which cluster a client with `configured` addresses belongs to. `has_silent` tells whether a queried address has
/// neither answered nor refused the connection.
pub fn choose(memory: &Memory<'_>, answers: &[Answer<'_>], configured: usize, has_silent: bool) -> Choice {
    let of =
        |kinship| answers.iter().filter(move |it| it.identity.is_known() && memory.kinship(it) == kinship);
    let own: Vec<&Answer<'_>> = of(Kinship::Own).collect();
    if memory.identity.lineage == 0 && memory.since_contact.is_none() {
        return match common_identity(&own) {
            None if Rule::DisagreementStops.is_enabled() => Choice::Refuse,
            common => {
                let identity = common.or(own.first().map(|first| first.identity));
                identity
                    .filter(|it| it.is_known())
                    .map_or(Choice::Stay, |it| Choice::Join(memory.identity.or(it)))
            }
        };
    }
    if !own.is_empty() && Rule::OwnClusterKeeps.is_enabled() {
        return Choice::Stay;
    }
    let copies: Vec<&Answer<'_>> =
        of(Kinship::Copy).filter(|it| it.is_configured || !Rule::CopyMustBeConfigured.is_enabled()).collect();
    let age = copies.iter().filter_map(|it| Some(it.leader?.age)).max();
    let (Some(copy), Some(age)) = (common_identity(&copies), age) else { return Choice::Stay };
    let began_later = memory.since_contact.is_some_and(|since| age < since);
    let has_most = copies.len() > configured / 2;
    let may_be_paused = has_silent && memory.since_contact.is_some_and(|since| since < SILENCE_PATIENCE);
    let is_successor = if may_be_paused { began_later && has_most } else { began_later || has_most };
    if is_successor || !Rule::CopyMustSucceed.is_enabled() { Choice::Join(copy) } else { Choice::Stay }
}

/// Describes a [`Choice::Refuse`] and its cure, given the address and the identity of each replica.
pub fn describe_disagreement(replicas: &[(String, Identity)]) -> String {
    let all = |same: fn(Identity, Identity) -> bool| {
        replicas.iter().all(|a| replicas.iter().all(|b| same(a.1, b.1)))
    };
    let are_copies = all(Identity::shares_installation);
    let describe = |(addr, identity): &(String, Identity)| match are_copies {
        true => format!("{addr} belongs to {identity}"),
        false => format!("{addr} belongs to installation {:016x}", identity.installation),
    };
    let each = replicas.iter().map(describe).collect::<Vec<_>>().join(", ");
    let (what, cure) = match (are_copies, all(Identity::matches)) {
        (false, _) => ("several installations", ", or pass the right id as --installation"),
        (true, false) => ("copies of one installation", ", or pass the right id as --installation"),
        (true, true) => ("copies of one etcd, each with its own leader", ""),
    };
    format!("the replicas belong to {what}: {each}. Remove the wrong addresses from --metasrv{cure}")
}

/// Returns the identity that all answers share, or `None` if they are from several clusters.
fn common_identity(answers: &[&Answer<'_>]) -> Option<Identity> {
    let mut established = answers.iter().filter_map(|it| it.leader).filter(|leader| leader.age > MAX_OVERLAP);
    let first = established.next();
    if established.any(|leader| first.is_some_and(|first| first.addr != leader.addr)) {
        return None;
    }
    let merge =
        |common: Identity, it: &&Answer<'_>| common.matches(it.identity).then(|| common.or(it.identity));
    answers.iter().try_fold(Identity::UNKNOWN, merge)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Identity = Identity::new(1 << 32 | 1, 10);
    const COPY: Identity = Identity::new(OWN.installation, 11);
    const FOREIGN: Identity = Identity::new(2 << 32 | 1, 20);

    fn seen(addr: &str, term: u64, seconds: u64) -> Sighting<'_> {
        Sighting { addr, term, age: Duration::from_secs(seconds) }
    }

    /// Returns the answer from a configured address, whose leader has led for this many seconds.
    fn led(identity: Identity, seconds: u64) -> Answer<'static> {
        Answer { identity, is_configured: true, leader: Some(seen("b", 9, seconds)) }
    }

    fn leaderless(identity: Identity) -> Answer<'static> {
        Answer { leader: None, ..led(identity, 0) }
    }

    /// Returns the memory of a datanode that heard its leader this many seconds ago.
    fn running(seconds: u64) -> Memory<'static> {
        let leader = seen("a", 3, seconds);
        Memory { identity: OWN, pin: None, leader: Some(leader), since_contact: Some(leader.age) }
    }

    #[test]
    fn a_new_client_joins_only_if_the_replicas_agree() {
        let new = |answers: &[Answer<'_>]| choose(&Memory::default(), answers, 3, false);
        let released = leaderless(Identity::new(OWN.installation, 0));
        assert_eq!(new(&[]), Choice::Stay);
        assert_eq!(new(&[leaderless(Identity::UNKNOWN), released, led(OWN, 1)]), Choice::Join(OWN));
        assert_eq!(new(&[led(OWN, 1), led(OWN, 1), leaderless(FOREIGN)]), Choice::Refuse);
        assert_eq!(new(&[released, led(OWN, 1), led(COPY, 1)]), Choice::Refuse);
        let other_leader = |seconds| Answer { leader: Some(seen("c", 10, seconds)), ..led(OWN, 0) };
        assert_eq!(new(&[led(OWN, 60), other_leader(1)]), Choice::Join(OWN), "an election");
        assert_eq!(new(&[led(OWN, 60), other_leader(30)]), Choice::Refuse, "twins");
    }

    #[test]
    fn a_pin_skips_other_installations_but_does_not_choose_among_copies() {
        let pinned = |pin: &str, answers: &[Answer<'_>]| {
            choose(&Memory { pin: pin.parse().ok(), ..Memory::default() }, answers, 3, false)
        };
        assert_eq!(pinned("00000001", &[led(FOREIGN, 1), led(FOREIGN, 1), led(OWN, 1)]), Choice::Join(OWN));
        assert_eq!(pinned("00000001", &[led(FOREIGN, 1)]), Choice::Stay);
        assert_eq!(pinned("00000001", &[led(COPY, 1), led(OWN, 1)]), Choice::Refuse);
        assert_eq!(pinned(&OWN.to_string(), &[led(COPY, 1), led(OWN, 1)]), Choice::Join(OWN));
    }

    #[test]
    fn a_client_stays_while_its_own_cluster_answers() {
        let learned = Answer { is_configured: false, ..leaderless(OWN) };
        assert_eq!(choose(&running(60), &[led(COPY, 1), led(COPY, 1), learned], 3, false), Choice::Stay);
    }

    #[test]
    fn a_copy_at_a_learned_address_is_never_joined() {
        let learned = Answer { is_configured: false, ..led(COPY, 1) };
        assert_eq!(choose(&running(60), &[learned], 1, false), Choice::Stay);
    }

    #[test]
    fn a_copy_is_joined_only_as_a_successor() {
        // Each case has the seconds since the contact, the copy's age, its addresses out of three, and whether one is silent.
        for (since, age, addresses, has_silent, joins) in [
            (5, 1, 1, false, true),
            (5, 60, 1, false, false),
            (5, 60, 2, false, true),
            (5, 1, 1, true, false),
            (5, 60, 2, true, false),
            (5, 1, 2, true, true),
            (20, 1, 1, true, true),
            (20, 60, 2, true, true),
            (3_600, 3_601, 1, true, false),
        ] {
            let choice = choose(&running(since), &vec![led(COPY, age); addresses], 3, has_silent);
            assert_eq!(choice == Choice::Join(COPY), joins, "{since} {age} {addresses} {has_silent}");
        }
        let restarted = Memory { identity: OWN, ..Memory::default() };
        assert_eq!(choose(&restarted, &[led(COPY, 1)], 2, false), Choice::Stay);
        assert_eq!(choose(&restarted, &[led(COPY, 1), leaderless(COPY)], 3, true), Choice::Join(COPY));
    }

    #[test]
    fn a_client_waits_for_one_copy_with_a_leader() {
        let second = Identity::new(OWN.installation, 12);
        for answers in [[leaderless(COPY); 2], [led(COPY, 1), led(second, 1)], [led(FOREIGN, 1); 2]] {
            assert_eq!(choose(&running(60), &answers, 2, false), Choice::Stay, "{answers:?}");
        }
    }

    #[test]
    fn a_leader_that_overlapped_with_the_own_one_is_a_twin() {
        let kinship = |leader| running(2).kinship(&Answer { leader: Some(leader), ..led(OWN, 0) });
        assert_eq!([seen("b", 4, 60), seen("b", 3, 60), seen("a", 4, 60)].map(kinship), [Kinship::Copy; 3]);
        assert_eq!([seen("b", 4, 9), seen("a", 3, 60), seen("b", 2, 60)].map(kinship), [Kinship::Own; 3]);
        assert_eq!(choose(&running(2), &[led(OWN, 60)], 3, false), Choice::Stay);
        assert_eq!(choose(&running(2), &[led(OWN, 60); 3], 3, false), Choice::Join(OWN));
    }
}
