//! A state of the model: etcd's leases and election keys, the candidates, and their calls in flight.

use metasrv_core_proof::election::seen::ElectionSnapshot;
use metasrv_core_proof::election::{Election, Event, Vitals};
use metasrv_core_proof::time::BootTime;

use crate::clock::{NOW, Rate, Units, ago, timing, units};

/// Maximum number of etcd leases. States are copied often, so their arrays have a fixed size.
pub const MOST_LEASES: usize = 4;

/// Cap on the ages that a candidate stores. It exceeds the TTL, so greater ages make no difference.
const OLDEST: Units = 12;

/// The timeout of a call by the caller's clock: half the TTL.
const DEADLINE: Units = 5;

/// Cap on the number of ticks since a lease ended. Greater values make no difference.
const LONG_AGO: u8 = 6;

/// etcd's clock runs as fast as allowed. That is the worst case, because it makes leases expire earliest.
const ETCD: Rate = Rate::Fast;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The contents of etcd.
    pub etcd: Etcd,
    /// The metasrv replicas that campaign.
    pub candidates: [Candidate; 2],
    /// The safety violation that a step has caused, if any.
    pub broken: Option<Broken>,
}

/// A safety violation that is detected during a step, because the resulting state alone does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// A term began although the candidate's election key was gone.
    WithoutFence,
    /// A candidate was told to lead after its leadership deadline.
    LeadsTooLate,
    /// A leader renewed its etcd lease although its self-checks were failing.
    NotEarned,
    /// A leader stepped down for failing self-checks before the first one had its time.
    NoTimeForCheck,
    /// A candidate led again in the same attempt after its leadership deadline had passed.
    Revived,
}

/// The contents of etcd.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Etcd {
    /// The leases. Lease number `n` is at index `n - 1`.
    pub leases: [Lease; MOST_LEASES],
    /// Number of leases granted so far.
    pub granted: u8,
    /// The create revision of the newest election key. A key is named after its lease, so each lease has at most one.
    pub revision: u8,
    /// Number of terms begun so far.
    pub term: u8,
}

/// An etcd lease, and the election key attached to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lease {
    /// The lease has not been granted yet.
    Free,
    /// The lease exists.
    Lives {
        /// The remaining TTL, by etcd's clock.
        left: Units,
        /// The create revision of the election key, or 0 if the lease has no key.
        key: u8,
    },
    /// The lease has ended, and its key is deleted.
    Gone {
        /// How the lease ended.
        how: End,
        /// Ticks since the lease ended.
        since: u8,
    },
}

/// How a lease ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum End {
    /// The TTL ran out.
    Expired,
    /// The lease was revoked, or its key was deleted.
    Revoked,
}

/// A candidate and its calls in flight. A response that etcd has sent may arrive at any time, or never.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Candidate {
    /// The rate of the candidate's clock.
    pub rate: Rate,
    /// A snapshot of the core's election state machine.
    pub seen: ElectionSnapshot,
    /// Whether the candidate's self-checks (heartbeats to its own port) currently succeed.
    pub proved: bool,
    /// How long the self-checks have been failing, by the candidate's clock.
    pub unproved: Units,
    /// Whether no self-check has succeeded since the candidate started.
    pub is_new: bool,
    /// Whether the candidate has seen another one in the election queue.
    pub has_rivals: bool,
    /// Whether the leadership deadline has ever passed during the current attempt.
    pub lapsed: bool,
    /// Whether the state machine has told the candidate to lead, and the candidate has not stepped down since.
    pub leads: bool,
    /// The request for an etcd lease, while in flight.
    pub grant: Option<Asked>,
    /// The campaign call, which creates the election key and waits until that key is the oldest.
    pub campaign: Option<Asked>,
    /// The keep-alives in flight, newest first.
    pub kept_alive: [Option<Call>; 2],
    /// The reads of the election key in flight, newest first.
    pub read: [Option<Call>; 2],
    /// The first transaction of the candidate's term, while in flight.
    pub raise: Option<Asked>,
    /// The leases that the candidate has asked etcd to revoke, one bit each. A request may arrive at any time, or
    /// never.
    pub releases: u8,
}

/// A call to etcd that is made once per election attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Asked {
    /// The election attempt that made the call.
    pub attempt: u8,
    /// The call's argument: the lease for a campaign, or the key's create revision for a term's first transaction.
    pub about: u8,
    /// The call's result: the lease, the key's create revision or the term. It is 0 until etcd has responded.
    pub answer: u8,
}

/// A call to etcd that is repeated: a keep-alive, or a read of the election key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Call {
    /// The election attempt that made the call.
    pub attempt: u8,
    /// The lease to keep alive, or the create revision of the key to read.
    pub about: u8,
    /// Time since the call was sent.
    pub age: Units,
    /// Whether the lease or key existed when etcd handled the call.
    pub answer: bool,
}

impl World {
    /// Creates the initial state, in which no candidate has begun to campaign.
    pub fn new(rates: [Rate; 2]) -> World {
        let leases = [Lease::Free; MOST_LEASES];
        let etcd = Etcd { leases, granted: 0, revision: 0, term: 0 };
        World { etcd, candidates: rates.map(Candidate::new), broken: None }
    }
}

impl Etcd {
    /// Advances time by one tick.
    pub fn tick(&mut self) {
        for lease in &mut self.leases {
            match lease {
                Lease::Free => {}
                Lease::Lives { left, .. } => *left = left.saturating_sub(ETCD.tick()),
                Lease::Gone { since, .. } => *since = since.saturating_add(1).min(LONG_AGO),
            }
        }
    }

    /// Returns the lease with this number for a change.
    pub fn lease_mut(&mut self, number: u8) -> Option<&mut Lease> {
        self.leases.get_mut(usize::from(number).checked_sub(1)?)
    }

    /// Returns the lease with this number.
    pub fn lease(&self, number: u8) -> Option<&Lease> {
        self.leases.get(usize::from(number).checked_sub(1)?)
    }

    /// Ends a lease and deletes its key. Returns `None` if the lease does not exist.
    pub fn end(&mut self, number: u8, how: End) -> Option<()> {
        let lease = self.lease_mut(number).filter(|lease| matches!(lease, Lease::Lives { .. }))?;
        *lease = Lease::Gone { how, since: 0 };
        Some(())
    }

    /// Returns the number of the lease with the oldest election key.
    pub fn first(&self) -> Option<u8> {
        let key = |lease: &Lease| match lease {
            Lease::Lives { key, .. } if *key > 0 => Some(*key),
            _ => None,
        };
        let keys = (1..).zip(&self.leases).filter_map(|(number, lease)| Some((key(lease)?, number)));
        keys.min().map(|(_, number)| number)
    }

    /// Returns whether the election key with this create revision exists.
    pub fn has_key(&self, revision: u8) -> bool {
        self.leases.iter().any(|lease| matches!(lease, Lease::Lives { key, .. } if *key == revision))
    }
}

impl Candidate {
    fn new(rate: Rate) -> Candidate {
        let mut election = Election::new(timing(), 0, NOW);
        election.step(NOW, Event::Vitals(Vitals { proved_at: Some(NOW), rivals: Some(true) }));
        Candidate {
            rate,
            seen: election.snapshot(),
            proved: true,
            unproved: 0,
            is_new: false,
            has_rivals: true,
            lapsed: false,
            leads: false,
            grant: None,
            campaign: None,
            kept_alive: [None; 2],
            read: [None; 2],
            raise: None,
            releases: 0,
        }
    }

    /// Returns a candidate that has just started, and is alone in the election queue. Its state machine counts from
    /// `started_at`.
    pub fn alone(rate: Rate, started_at: BootTime) -> Candidate {
        let seen = Election::new(timing(), 0, started_at).snapshot().aged(units(0), ago(OLDEST), NOW);
        Candidate { seen, proved: false, is_new: true, has_rivals: false, ..Candidate::new(rate) }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        let passed = self.rate.tick();
        let led = self.seen.leads(NOW);
        self.seen = self.seen.aged(units(passed), ago(OLDEST), NOW);
        self.lapsed |= led && !self.seen.leads(NOW);
        if !self.proved {
            self.unproved = self.unproved.saturating_add(passed).min(OLDEST);
        }
        for slot in self.kept_alive.iter_mut().chain(&mut self.read) {
            if let Some(call) = slot {
                call.age = call.age.saturating_add(passed);
            }
            slot.take_if(|call| call.age > DEADLINE);
        }
    }

    /// Returns whether the candidate acts as leader now.
    pub fn acts(&self) -> bool {
        self.leads && self.seen.leads(NOW)
    }

    /// Rebuilds the core's state machine from the snapshot.
    pub fn election(&self) -> Election {
        Election::from_snapshot(&self.seen, timing())
    }
}
