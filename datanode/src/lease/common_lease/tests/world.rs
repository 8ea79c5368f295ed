//! A simulation for the common lease tests. Two keepers receive the same events: one reports digests, and the
//! other full region lists. Each has its own model of the metasrv leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::digest::Digest;
use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_core::node_regions::{NodeRegions, Route};
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::{BootTime, Clock as _};
use metasrv_core::timing::usable_lease;
use metasrv_proto::admin::{RegionSet, RenewedSet};
use metasrv_proto::meta::{self, GrantedRegion, HeartbeatResponse, RegionLease, ResponseHeader};
use proptest::prelude::*;

use crate::clock::ManualClock;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::region_server::{
    OpenOptions, RegionError, RegionRole, RegionServer, RegionServerEvent, RegionStat,
};
use crate::response_handler::{HeartbeatResponseHandler as _, ResponseContext};

pub(super) const LEASE_LENGTH: Duration = Duration::from_millis(1_000);
pub(super) const PROCESS: Incarnation = Incarnation { epoch: 1, nonce: 1 };

/// A region server that does nothing.
pub(super) struct IdleRegionServer;

#[async_trait]
impl RegionServer for IdleRegionServer {
    async fn open_for_writing(&self, _: &crate::OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
}

#[derive(Clone, Debug)]
pub(super) struct PlainRoute(Epoch, Option<BootTime>);

impl Route for PlainRoute {
    fn epoch(&self) -> Epoch {
        self.0
    }

    fn own_grant(&self) -> Option<BootTime> {
        self.1
    }

    fn grant(&mut self, at: BootTime) {
        self.1 = Some(at);
    }
}

type Request = (u64, (Vec<meta::RegionStat>, RegionSet));

/// One keeper, its model of the metasrv leader, and the messages in transit between them.
pub(super) struct KeeperAndLeader {
    pub(super) keeper: RegionAliveKeeper,
    pub(super) states_digests: bool,
    pub(super) holdings: NodeRegions<PlainRoute>,
    pub(super) requests: VecDeque<Request>,
    pub(super) answers: VecDeque<HeartbeatResponse>,
    pub(super) delivered: Vec<HeartbeatResponse>,
}

pub(super) fn held(stat: &meta::RegionStat) -> OpenRegion {
    let role = match (stat.candidate, stat.role()) {
        (true, _) => HeldAs::Candidate,
        (false, meta::RegionRole::DowngradingLeader) => HeldAs::Downgraded,
        (false, _) => HeldAs::Writer,
    };
    OpenRegion { role, epoch: Epoch(stat.epoch) }
}

impl KeeperAndLeader {
    pub(super) fn new(clock: &Arc<ManualClock>, states_digests: bool) -> KeeperAndLeader {
        let keeper =
            RegionAliveKeeper::new(Arc::new(IdleRegionServer), clock.clone(), Duration::from_secs(600));
        let (requests, answers, delivered) = Default::default();
        KeeperAndLeader {
            keeper,
            states_digests,
            holdings: NodeRegions::default(),
            requests,
            answers,
            delivered,
        }
    }

    pub(super) fn send(&mut self, handshake: bool) {
        // A handshake lists all regions.
        let request = self.keeper.report(handshake || !self.states_digests);
        self.requests.push_back(request);
    }

    /// Answers the next request. Returns `None` if there is none, and `Some(false)` if the leader had to
    /// request a full list.
    pub(super) fn serve(&mut self, term: u64, now: BootTime) -> Option<bool> {
        let (duration_since_epoch, (stats, set)) = self.requests.pop_front()?;
        let header = Some(ResponseHeader { term, ..ResponseHeader::default() });
        let mut lease = RegionLease { duration_since_epoch, lease_ms: 1_000, ..RegionLease::default() };
        let mut list_regions = false;
        if self.states_digests {
            match self.renew_set(&set, &stats, now) {
                Some(renewed) => lease.renewed_set = Some(renewed),
                None => list_regions = true,
            }
        } else {
            let reported = stats
                .iter()
                .map(|stat| Reported { region: RegionId(stat.region_id), epoch: Epoch(stat.epoch) });
            let decision = self.holdings.grant_list(reported.collect(), &BTreeSet::new(), now);
            let granted = decision.renew.iter().map(|region| GrantedRegion {
                region_id: region.region.0,
                epoch: region.epoch.0,
                ..GrantedRegion::default()
            });
            lease.regions = granted.collect();
        }
        let region_lease = (!list_regions).then_some(lease);
        let response =
            HeartbeatResponse { header, region_lease, list_regions, ..HeartbeatResponse::default() };
        self.answers.push_back(response);
        Some(!list_regions)
    }

    pub(super) fn renew_set(
        &mut self,
        set: &RegionSet,
        stats: &[meta::RegionStat],
        now: BootTime,
    ) -> Option<RenewedSet> {
        let stated = Digest { sum: set.digest, count: set.count };
        let said = stats.iter().map(|stat| (RegionId(stat.region_id), held(stat)));
        let closed = set.closed_region_ids.iter().map(|region| (RegionId(*region), None));
        let known = match set.complete {
            true => self.holdings.listed(PROCESS, said, stated),
            false => {
                let changes = closed.chain(said.map(|(region, held)| (region, Some(held))));
                self.holdings.changed(PROCESS, changes, stated)
            }
        };
        let decision = self.holdings.grant_set(&BTreeSet::new(), now).filter(|_| known)?;
        Some(RenewedSet {
            digest: set.digest,
            count: set.count,
            version: set.version,
            revision: decision.revision,
            except_region_ids: decision.except.iter().map(|region| region.0).collect(),
        })
    }

    pub(super) fn hand_over(&self, response: &HeartbeatResponse) {
        self.keeper.handle(&mut ResponseContext { response, sent_at: None }).expect("it is taken");
    }

    /// Delivers the pending response at index `at`. If `again` is set, redelivers the response that many
    /// places before the last delivered one instead.
    pub(super) fn deliver(&mut self, at: usize, again: Option<usize>) {
        if let Some(again) = again {
            if let Some(response) = self.delivered.iter().rev().nth(again) {
                self.hand_over(response);
            }
            return;
        }
        let at = at.min(self.answers.len().saturating_sub(1));
        let Some(response) = self.answers.remove(at) else { return };
        self.hand_over(&response);
        self.delivered.push(response);
    }

    /// Returns the region's write deadline according to the keeper.
    pub(super) fn write_deadline(&self, region: u64) -> BootTime {
        let open = self.keeper.region(RegionId(region));
        let open = open.filter(|open| open.reported_state().role == HeldAs::Writer);
        open.map_or(BootTime::ZERO, |open| open.until())
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Route(u64),
    Unroute(u64),
    Withhold(u64, bool),
    Open(u64),
    OpenOld(u64),
    Candidate(u64),
    Close(u64),
    Stop(u64),
    Send,
    Serve,
    Deliver(usize),
    Again(usize),
    Elect,
    Pass(u64),
}

pub(super) fn any_step(reorders: bool) -> impl Strategy<Value = Step> {
    let region = || 0_u64..5;
    let farthest = if reorders { 3_usize } else { 1 };
    prop_oneof![
        3 => region().prop_map(Step::Route),
        1 => region().prop_map(Step::Unroute),
        2 => (region(), any::<bool>()).prop_map(|(region, is)| Step::Withhold(region, is)),
        4 => region().prop_map(Step::Open),
        1 => region().prop_map(Step::OpenOld),
        1 => region().prop_map(Step::Candidate),
        1 => region().prop_map(Step::Close),
        1 => region().prop_map(Step::Stop),
        6 => Just(Step::Send),
        6 => Just(Step::Serve),
        6 => (0..farthest).prop_map(Step::Deliver),
        2 => (0_usize..4).prop_map(Step::Again),
        1 => Just(Step::Elect),
        2 => (1_u64..400).prop_map(Step::Pass),
    ]
}

/// Both keeper and leader pairs, the routes, and a record of all grants.
pub(super) struct World {
    pub(super) clock: Arc<ManualClock>,
    pub(super) millis: u64,
    pub(super) sides: [KeeperAndLeader; 2],
    pub(super) routes: BTreeMap<u64, u64>,
    pub(super) epochs: u64,
    pub(super) term: u64,
    /// Time of the latest grant by any leader, by region and epoch.
    pub(super) accounts: BTreeMap<(u64, u64), BootTime>,
    /// Time of the latest grant by the current leader, by region and epoch.
    pub(super) own_accounts: BTreeMap<(u64, u64), BootTime>,
}

impl World {
    pub(super) fn new() -> World {
        let clock = Arc::new(ManualClock::default());
        clock.set(1_000);
        let sides = [KeeperAndLeader::new(&clock, true), KeeperAndLeader::new(&clock, false)];
        let (routes, accounts, own_accounts) = Default::default();
        let mut world =
            World { clock, millis: 1_000, sides, routes, epochs: 0, term: 1, accounts, own_accounts };
        world.sides.iter_mut().for_each(|side| side.send(true));
        world
    }

    pub(super) fn event(&self, event: RegionServerEvent) {
        self.sides.iter().for_each(|side| side.keeper.apply_event(event));
    }

    pub(super) fn step(&mut self, step: Step) {
        self.millis += 1;
        self.clock.set(self.millis);
        let sides = &mut self.sides;
        match step {
            Step::Route(region) => {
                self.epochs += 1;
                self.routes.insert(region, self.epochs);
                let route = PlainRoute(Epoch(self.epochs), None);
                sides.iter_mut().for_each(|side| side.holdings.insert(RegionId(region), route.clone()));
            }
            Step::Unroute(region) => {
                self.routes.remove(&region);
                sides.iter_mut().for_each(|side| side.holdings.remove(&RegionId(region)));
            }
            Step::Withhold(region, true) => {
                sides.iter_mut().for_each(|side| side.holdings.withhold(RegionId(region)));
            }
            Step::Withhold(region, false) => {
                sides.iter_mut().for_each(|side| side.holdings.release(&RegionId(region)));
            }
            Step::Open(region) => {
                if let Some(epoch) = self.routes.get(&region) {
                    self.event(RegionServerEvent::Registered(RegionId(region), Epoch(*epoch)));
                }
            }
            Step::OpenOld(region) => {
                self.event(RegionServerEvent::Registered(RegionId(region), Epoch(self.epochs.max(2) - 1)));
            }
            Step::Candidate(region) => {
                self.event(RegionServerEvent::RegisteredCandidate(
                    RegionId(region),
                    Epoch(self.epochs.max(1)),
                ));
            }
            Step::Close(region) => self.event(RegionServerEvent::Deregistered(RegionId(region))),
            Step::Stop(region) => {
                for side in &self.sides {
                    if let Some(open) = side.keeper.region(RegionId(region)) {
                        side.keeper.stop(RegionId(region), open.epoch());
                    }
                }
            }
            Step::Send => sides.iter_mut().for_each(|side| side.send(false)),
            Step::Serve => self.serve(),
            Step::Deliver(at) => sides.iter_mut().for_each(|side| side.deliver(at, None)),
            Step::Again(again) => sides.iter_mut().for_each(|side| side.deliver(0, Some(again))),
            Step::Elect => self.elect(),
            Step::Pass(millis) => {
                self.millis += millis;
                self.clock.set(self.millis);
            }
        }
    }

    pub(super) fn serve(&mut self) {
        let now = self.clock.now();
        for side in &mut self.sides {
            assert_ne!(side.serve(self.term, now), Some(false), "a list was wanted though nothing was lost");
        }
        for (region, epoch) in &self.routes {
            if let Some(granted) = self.sides[0].holdings.granted_at(&RegionId(*region)) {
                for accounts in [&mut self.accounts, &mut self.own_accounts] {
                    let known = accounts.entry((*region, *epoch)).or_default();
                    *known = granted.max(*known);
                }
            }
        }
    }

    /// Elects a new leader, which knows the routes but not the open regions. Messages in transit are lost.
    pub(super) fn elect(&mut self) {
        self.term += 1;
        self.own_accounts.clear();
        for side in &mut self.sides {
            let mut holdings = NodeRegions::default();
            for (region, epoch) in &self.routes {
                holdings.insert(RegionId(*region), PlainRoute(Epoch(*epoch), None));
            }
            side.holdings = holdings;
            side.requests.clear();
            side.answers.clear();
            side.delivered.clear();
            side.send(true);
        }
    }

    pub(super) fn check(&self, exactly: bool) -> Result<(), TestCaseError> {
        for region in 0..5 {
            let [digests, lists] = [0, 1].map(|side: usize| self.sides[side].write_deadline(region));
            prop_assert!(digests <= lists, "region {}: {:?} by digest, {:?} by list", region, digests, lists);
            prop_assert!(!exactly || digests == lists, "region {region}: {digests:?} is less than {lists:?}");
            let Some(open) = self.sides[0].keeper.region(RegionId(region)) else { continue };
            if digests > BootTime::ZERO {
                let accounted = self.accounts.get(&(region, open.epoch().0)).copied().unwrap_or_default();
                prop_assert!(
                    digests <= accounted + usable_lease(LEASE_LENGTH),
                    "region {region} believes what nobody granted"
                );
            }
        }
        for (region, epoch) in &self.routes {
            let known = self.own_accounts.get(&(*region, *epoch)).copied();
            prop_assert!(
                self.sides[0].holdings.granted_at(&RegionId(*region)) >= known,
                "accounts went back"
            );
        }
        Ok(())
    }
}

/// Returns a simulation with `regions` regions that are routed, open under epoch 1 and leased.
pub(super) fn leased(regions: u64) -> World {
    let mut world = World::new();
    world.epochs = 1;
    for region in 0..regions {
        world.routes.insert(region, 1);
        for side in &mut world.sides {
            side.holdings.insert(RegionId(region), PlainRoute(Epoch(1), None));
        }
        world.event(RegionServerEvent::Registered(RegionId(region), Epoch(1)));
    }
    world.beat();
    world
}

impl World {
    /// Sends a heartbeat and delivers its response.
    pub(super) fn beat(&mut self) {
        for step in [Step::Send, Step::Serve, Step::Serve, Step::Deliver(0), Step::Deliver(0)] {
            self.step(step);
        }
    }

    pub(super) fn until(&self, region: u64) -> u64 {
        self.sides[0].write_deadline(region).as_nanos() / 1_000_000
    }
}
