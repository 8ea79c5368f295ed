//! The guards that keep the evacuation of impaired datanodes from becoming a cascade.
//!
//! | guard | rule | enforced by |
//! | --- | --- | --- |
//! | fencing | Regions leave only on a storage that fences, because a hung write is the one that lands late | [`Guards::decide`] |
//! | 1, majority | More than half of the storage's datanodes that report checks must pass them, and must have done so for 30 s | [`Guards::observe`], [`Guards::decide`] |
//! | 2, another zone first | Neighbours often fail a few seconds apart | [`crate::failover::plan_evacuation`] |
//! | 3, no third datanode | A datanode that received evacuated regions in the last 10 minutes keeps its regions, because one of them may be the cause. The received ones go back once. No region closes a port, so that fault alone holds none | [`Guards::decide`], [`Guards::way_back`] |
//! | 4, probation | An impaired datanode receives regions again only after 60 s of passed checks | [`Vitals::fitness`] |
//!
//! The state is kept in memory, so a new leader starts without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Fault, Vitals};
use crate::guard::{Rule, holds};
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// Time after an outage during which no region leaves, because datanodes recover one after another.
const OUTAGE_HOLD: Duration = Duration::from_secs(30);

/// Time for which evacuated regions are suspected if their new datanode becomes impaired.
const SUSPICION_PERIOD: Duration = Duration::from_secs(10 * 60);

/// A live datanode, as input to the guards.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Member<'a> {
    /// Id of the datanode.
    pub node: NodeId,
    /// Id of the datanode's storage. Empty if it names none.
    pub storage: &'a str,
    /// Whether the storage rejects writers with an older epoch.
    pub fences: bool,
    /// The datanode's checks and probes. `None` if a new leader has not heard from the datanode yet.
    pub vitals: Option<Vitals>,
}

impl<'a> Member<'a> {
    /// Creates the input for one datanode.
    pub fn new(node: NodeId, storage: &'a str, fences: bool, vitals: Option<Vitals>) -> Member<'a> {
        Member { node, storage, fences, vitals }
    }

    /// Returns whether the datanode counts for the majority: it reports checks, or may do so.
    fn votes(&self) -> bool {
        !self.storage.is_empty() && self.vitals.is_none_or(|vitals| vitals.checks().is_some())
    }

    fn is_free_of(&self, fault: Fault) -> bool {
        self.vitals.is_some_and(|vitals| vitals.is_free_of(fault))
    }
}

/// A period in which at least half of a storage's datanodes fail their checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Outage {
    /// When the majority was lost.
    pub since: BootTime,
    /// When the hold ends, unless the majority is lost again.
    pub until: BootTime,
    /// Number of datanodes that fail now.
    pub failing: usize,
    /// Number of datanodes that report checks.
    pub voters: usize,
}

/// The reason why the regions of an impaired datanode stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Hold {
    /// The datanode's program does not check its storage.
    NoChecks,
    /// The datanode names no storage, or one that does not fence.
    NotFenced,
    /// Guard 1: the storage is down, or was a moment ago.
    StorageDown,
    /// Guard 1: too few datanodes have passed a check since the fault began.
    Unconfirmed,
    /// Guard 3: the datanode recently received regions from another impaired datanode.
    Suspected {
        /// When the suspicion ends.
        until: BootTime,
    },
}

impl Hold {
    /// Returns a human-readable reason. Remaining times are relative to `now`.
    pub fn describe(&self, now: BootTime) -> String {
        match self {
            Hold::NoChecks => {
                "the datanode's program does not check its storage, so no other datanode is known to work"
                    .to_owned()
            }
            Hold::NotFenced => {
                "the storage does not fence, so a hung write could land after a move".to_owned()
            }
            Hold::StorageDown => {
                "no majority of the storage's datanodes has passed its checks for 30 s".to_owned()
            }
            Hold::Unconfirmed => {
                "too few other datanodes have passed a check since the fault began".to_owned()
            }
            Hold::Suspected { until } => format!(
                "the datanode received regions from another impaired datanode, and one of them may be the cause; its \
                 regions stay for another {} s",
                until.since(now).as_secs()
            ),
        }
    }
}

/// The guards' decision about one impaired datanode.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Decision {
    /// The reason why the regions stay. Regions with a [way back](Guards::way_back) leave regardless.
    pub hold: Option<Hold>,
    /// The datanodes that have shown that they do not share the fault.
    pub targets: BTreeSet<NodeId>,
}

/// One evacuated region.
#[derive(Clone, Copy, Debug)]
struct Evacuee {
    from: NodeId,
    to: NodeId,
    at: BootTime,
    has_returned: bool,
}

/// The state of the guards in one cluster.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct Guards {
    outages: BTreeMap<String, Outage>,
    /// The regions that were evacuated within [`SUSPICION_PERIOD`].
    evacuees: BTreeMap<RegionId, Evacuee>,
    /// When each datanode last received an evacuated region.
    received_at: BTreeMap<NodeId, BootTime>,
}

impl Guards {
    /// Updates the outages from the current checks of all live datanodes. Returns the outages that have ended,
    /// by storage.
    pub fn observe(&mut self, members: &[Member<'_>], now: BootTime) -> Vec<(String, Outage)> {
        let mut votes: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for member in members.iter().filter(|member| member.votes()) {
            let (failing, voters) = votes.entry(member.storage).or_default();
            *failing += usize::from(member.vitals.is_some_and(|vitals| vitals.is_failing()));
            *voters += 1;
        }
        for (storage, (failing, voters)) in votes {
            if failing * 2 >= voters {
                let since = self.outages.get(storage).map_or(now, |outage| outage.since);
                self.outages
                    .insert(storage.to_owned(), Outage { since, until: now + OUTAGE_HOLD, failing, voters });
            } else if let Some(outage) = self.outages.get_mut(storage) {
                (outage.failing, outage.voters) = (failing, voters);
            }
        }
        let known = self.received_at.len();
        self.received_at.retain(|_, at| now.since(*at) < SUSPICION_PERIOD);
        if self.received_at.len() < known {
            self.evacuees.retain(|_, evacuee| now.since(evacuee.at) < SUSPICION_PERIOD);
        }
        let outages = std::mem::take(&mut self.outages).into_iter();
        let (ended, lasting): (BTreeMap<_, _>, _) = outages.partition(|(_, outage)| now >= outage.until);
        self.outages = lasting;
        ended.into_iter().collect()
    }

    /// Returns the outage that holds the regions of this storage, if there is one.
    pub fn outage(&self, storage: &str) -> Option<Outage> {
        self.outages.get(storage).copied()
    }

    /// Returns whether the guards have no state that must expire.
    pub fn is_idle(&self) -> bool {
        self.outages.is_empty() && self.received_at.is_empty()
    }

    /// Decides whether the regions of `source` may leave, and for which datanodes. Returns `None` if `source`
    /// has no fault. `is_overridden` means that an operator has lifted guard 1.
    pub fn decide(
        &self,
        source: &Member<'_>,
        members: &[Member<'_>],
        is_overridden: bool,
        now: BootTime,
    ) -> Option<Decision> {
        let vitals = source.vitals?;
        // The regions of a sidecar whose application fails leave by migration, which needs none of the guards.
        let fault = vitals.fault().filter(|fault| !(fault.is_requests && vitals.calls().is_some()))?;
        let held = |hold| Some(Decision { hold: Some(hold), targets: BTreeSet::new() });
        if vitals.checks().is_none() {
            return held(Hold::NoChecks);
        }
        if !holds(Rule::EvacuationNeedsFencing, source.fences) || source.storage.is_empty() {
            return held(Hold::NotFenced);
        }
        let voters = || members.iter().filter(|member| member.storage == source.storage && member.votes());
        let targets: BTreeSet<NodeId> =
            voters().filter(|it| it.is_free_of(fault)).map(|it| it.node).collect();
        let majority = |is_met: bool| is_overridden || holds(Rule::EvacuationNeedsMajority, is_met);
        let is_only_closed = fault.is_port && vitals.is_port_closed && !vitals.has_failed_check();
        let received_at = self.received_at.get(&source.node).filter(|_| !is_only_closed);
        let suspected_until = received_at.map(|at| *at + SUSPICION_PERIOD);
        let hold = if !majority(self.outage(source.storage).is_none()) {
            Some(Hold::StorageDown)
        } else if !holds(Rule::NoThirdDatanode, suspected_until.is_none_or(|until| now >= until)) {
            suspected_until.map(|until| Hold::Suspected { until })
        } else {
            (!majority(targets.len() * 2 > voters().count())).then_some(Hold::Unconfirmed)
        };
        Some(Decision { hold, targets })
    }

    /// Returns the datanode to which an evacuated region goes back if its datanode `node` is impaired.
    pub fn way_back(&self, region: RegionId, node: NodeId, now: BootTime) -> Option<NodeId> {
        let evacuee =
            self.evacuees.get(&region).filter(|evacuee| evacuee.to == node && !evacuee.has_returned)?;
        let stays = holds(Rule::EvacueesGoBack, now.since(evacuee.at) >= SUSPICION_PERIOD);
        (!stays).then_some(evacuee.from)
    }

    /// Records that a region has left the impaired datanode `from`.
    pub fn record_move(&mut self, region: RegionId, from: NodeId, to: NodeId, now: BootTime) {
        let has_returned = self.way_back(region, from, now) == Some(to);
        self.evacuees.insert(region, Evacuee { from, to, at: now, has_returned });
        self.received_at.insert(to, now);
    }
}
