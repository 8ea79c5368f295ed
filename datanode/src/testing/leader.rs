//! State and route changes of the test metasrv's leader. The state is in memory, so every commit succeeds at
//! once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::detector::SilenceClock;
use metasrv_core::failover::{Evidence, Release, release};
use metasrv_core::id::{Epoch, NodeId, RegionId};
use metasrv_core::keyspace;
use metasrv_core::placement::{Candidate, Group, Needs, Placer, Reach, SchedulingState};
use metasrv_core::procedure::instruction::RegionWriter;
use metasrv_core::procedure::migrate::End;
use metasrv_core::time::BootTime;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::{CreateKeyspaceRequest, KeyRange, Keyspace, RegionPart, Route, RouteState};
use tokio::sync::watch;

use super::heartbeat::{Lease, Link, Node};
use super::migration::TestMigration;
use crate::DurableState;

/// Interval between two iterations of the leader's control loop.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(20);

/// The route and placement constraints of one region.
#[derive(Clone)]
pub(super) struct Region {
    pub led: RegionWriter,
    pub range: Option<KeyRange>,
    pub takes_over: Option<RegionPart>,
    /// Id of the storage that holds the region's data.
    pub storage: String,
    /// Name of the region's keyspace, or empty if it has none.
    pub keyspace: String,
    /// The datanodes that are assigned to follow the region.
    pub followers: BTreeSet<NodeId>,
}

pub(super) struct Leader {
    pub now: BootTime,
    pub timing: Timing,
    pub listening: SilenceClock,
    pub nodes: BTreeMap<NodeId, Node>,
    pub regions: BTreeMap<RegionId, Region>,
    pub keyspaces: BTreeMap<String, Keyspace>,
    pub migrations: BTreeMap<RegionId, TestMigration>,
    /// The outcome of each region's last migration.
    pub migrated: BTreeMap<RegionId, End>,
    /// The last failure that a datanode reported.
    pub last_error: Option<String>,
    /// Revision of the routing table, incremented by each route change.
    pub revision: watch::Sender<u64>,
    /// The newest state that each region has served.
    pub served: BTreeMap<RegionId, DurableState>,
    links: BTreeMap<NodeId, Link>,
    last_region: u64,
    last_id: u64,
}

impl Leader {
    pub fn new(now: BootTime) -> Leader {
        let timing = Timing::default();
        Leader {
            now,
            timing,
            listening: SilenceClock::new(timing.region_lease, timing.heartbeat_interval, now),
            nodes: BTreeMap::new(),
            regions: BTreeMap::new(),
            keyspaces: BTreeMap::new(),
            migrations: BTreeMap::new(),
            migrated: BTreeMap::new(),
            last_error: None,
            revision: watch::channel(1).0,
            served: BTreeMap::new(),
            links: BTreeMap::new(),
            last_region: 0,
            last_id: 0,
        }
    }

    /// Returns a new id for a stream, a message, a procedure or a keyspace.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn link(&mut self, node: NodeId) -> &mut Link {
        self.links.entry(node).or_default()
    }

    /// Advances migrations, and reassigns regions that were given up or whose nodes are lost or leaving.
    pub fn tick(&mut self) {
        self.listening.tick(false, self.now);
        self.advance_migrations();
        let gives_away = |node: &&Node| self.is_lost(node) || node.is_leaving || !node.given_up.is_empty();
        let regions: Vec<RegionId> =
            self.nodes.values().filter(gives_away).flat_map(|node| node.regions.keys().copied()).collect();
        for id in regions {
            self.reassign_region(id);
        }
        self.instruct_followers();
    }

    fn reassign_region(&mut self, id: RegionId) -> Option<()> {
        let region = self.regions.get(&id).filter(|_| !self.migrations.contains_key(&id))?;
        let node = self.nodes.get(&region.led.node)?;
        let is_given_up = node.given_up.iter().any(|it| (it.region, it.epoch) == (id, region.led.epoch));
        let to = self.successor(region).or(is_given_up.then_some(region.led.node))?;
        if self.is_lost(node) || is_given_up {
            if self.free_at(id)? <= self.now {
                self.reroute(id, RegionWriter { node: to, epoch: region.led.epoch.next() });
            }
        } else if node.is_leaving {
            self.migrate(id, to).ok()?;
        }
        Some(())
    }

    /// Returns the node that `region` would move to, if any node can take it. Followers go first.
    pub fn successor(&self, region: &Region) -> Option<NodeId> {
        let place = |candidates: &[Candidate]| {
            Placer::new(candidates).place_in_group(&mut Group::new(), Some(region.led.node), region.needs())
        };
        let mut followers = self.candidates();
        followers.retain(|it| region.followers.contains(&it.node) && it.reach != Reach::Lost);
        place(&followers).or_else(|| place(&self.candidates()))
    }

    /// Returns the earliest time at which the region can safely be assigned to another node.
    pub fn free_at(&self, id: RegionId) -> Option<BootTime> {
        let led = self.regions.get(&id)?.led;
        let node = self.nodes.get(&led.node)?;
        let evidence = Evidence {
            last_grant: node.regions.granted_at(&id).or(node.holder.last_grant()),
            grant_wait: self.timing.grant_wait(),
            old_leases_expired_at: BootTime::ZERO,
            certificate: node.certificate,
            stopped: node.given_up.iter().find(|it| it.region == id).copied(),
            fenced: None,
            storage_refuses: self.storage_refuses(led.node),
        };
        Some(match release(node.holder.current(), id, led.epoch, &evidence, self.now) {
            Release::Allowed { .. } => BootTime::ZERO,
            Release::NotBefore { at, .. } => at,
        })
    }

    pub fn storage_refuses(&self, node: NodeId) -> bool {
        let Some(storage) = self.nodes.get(&node).map(|node| &node.storage.id) else { return false };
        let mut sharing = self.nodes.values().map(|node| &node.storage).filter(|it| it.id == *storage);
        sharing.all(|it| it.fences && it.writes_until_refused())
    }

    fn reach(&self, node: &Node) -> Reach {
        let heartbeats = node.heartbeats.filter(|_| node.certificate.is_none());
        heartbeats.map_or(Reach::Lost, |it| Reach::from(&it.judge(&self.listening, self.now)))
    }

    pub fn is_lost(&self, node: &Node) -> bool {
        self.reach(node) == Reach::Lost
    }

    pub fn is_writable(&self, id: RegionId) -> bool {
        let node = self.regions.get(&id).and_then(|region| self.nodes.get(&region.led.node));
        let serves = |node: &&Node| {
            node.stream.is_some() && node.holder.current().is_some_and(|it| node.holder.may_be_granted(it))
        };
        let granted = node.filter(serves).and_then(|node| node.regions.granted_at(&id));
        granted.is_some_and(|at| self.now.since(at) < self.timing.region_lease)
    }

    pub fn candidates(&self) -> Vec<Candidate> {
        let candidate = |(id, node): (&NodeId, &Node)| Candidate {
            incoming: self.migrations.values().filter(|moving| moving.stored().to == *id).count(),
            reach: self.reach(node),
            scheduling: if node.is_leaving {
                SchedulingState::Draining
            } else {
                SchedulingState::Schedulable
            },
            storage: node.storage.id.clone(),
            takes_ranges: node.takes_ranges,
            keyspaces: node.keyspaces.clone(),
            ..Candidate::new(*id, node.regions.len())
        };
        self.nodes.iter().map(candidate).collect()
    }

    pub fn create_regions(&mut self, count: u32, on: Option<u64>) -> Result<Vec<RegionId>, String> {
        match usize::try_from(count) {
            Ok(count @ 1..=keyspace::MAX_INITIAL_REGIONS) => self.create("", vec![None; count], on),
            _ => Err(format!("create 1 to {} regions at a time", keyspace::MAX_INITIAL_REGIONS)),
        }
    }

    pub fn create_keyspace(&mut self, request: CreateKeyspaceRequest) -> Result<Vec<RegionId>, String> {
        let CreateKeyspaceRequest { name, hashed, regions, bounds, .. } = request;
        if self.keyspaces.contains_key(&name) {
            return Err(format!("keyspace {name} already exists"));
        }
        let bounds = match (hashed, regions) {
            (false, _) => keyspace::check_bounds(&bounds).map(|()| bounds),
            (true, 0) => keyspace::even_bounds(16 * self.nodes.len().max(1)),
            (true, _) => keyspace::even_bounds(usize::try_from(regions).unwrap_or(usize::MAX)),
        };
        let bounds = keyspace::check_name(&name).and(bounds).map_err(|unfit| unfit.to_string())?;
        let id = self.next_id();
        let range = |(start, end)| Some(KeyRange { keyspace_id: id, start, end, hashed });
        let created = self.create(&name, keyspace::ranges(&bounds).into_iter().map(range).collect(), None)?;
        self.keyspaces.insert(name.clone(), Keyspace { name, id, hashed, ..Keyspace::default() });
        Ok(created)
    }

    fn create(
        &mut self,
        keyspace: &str,
        ranges: Vec<Option<KeyRange>>,
        on: Option<u64>,
    ) -> Result<Vec<RegionId>, String> {
        let mut candidates = self.candidates();
        candidates.retain(|it| on.is_none_or(|on| it.node.0 == on));
        let mut placer = Placer::new(&candidates);
        let create = |range: Option<KeyRange>| {
            let needs = Needs::new("", keyspace, range.is_some(), &[]);
            let node = placer.place_in_group(&mut Group::new(), None, needs)?;
            let storage = self.nodes.get(&node)?.storage.id.clone();
            let (led, keyspace) = (RegionWriter { node, epoch: Epoch(1) }, keyspace.to_owned());
            Some(self.add(Region {
                led,
                range,
                takes_over: None,
                storage,
                keyspace,
                followers: BTreeSet::new(),
            }))
        };
        let created: Option<_> = ranges.into_iter().map(create).collect();
        created.ok_or(
            "no datanode can take a region. Start a datanode first. For a keyspace, its `takes_ranges` \
             must return true"
                .to_owned(),
        )
    }

    pub fn split(&mut self, id: RegionId, at: &[u8]) -> Result<RegionId, String> {
        let (region, range) = self.idle_region(id)?;
        let at = range.place(at).into_owned();
        if !range.has(&at) || at == range.start {
            return Err(format!(
                "choose a key inside region {id}, other than its first key. In a hash keyspace, the key's \
                 hash must be inside the region"
            ));
        }
        let led = RegionWriter { epoch: keyspace::split_epoch(region.led.epoch), ..region.led };
        let right = Some(KeyRange { start: at.clone(), ..range.clone() });
        let part = RegionPart { region_id: id.0, epoch: led.epoch.0, range: right.clone() };
        self.commit(
            id,
            Some(Region {
                led,
                range: Some(KeyRange { end: at, ..range }),
                takes_over: None,
                ..region.clone()
            }),
        );
        Ok(self.add(Region { led, range: right, takes_over: Some(part), ..region }))
    }

    pub fn merge(&mut self, left: RegionId, right: RegionId) -> Result<(), String> {
        let ((kept, low), (gone, high)) = (self.idle_region(left)?, self.idle_region(right)?);
        if low.keyspace_id != high.keyspace_id || low.end.is_empty() || low.end != high.start {
            return Err(format!("region {right} does not begin where region {left} ends"));
        }
        if kept.led.node != gone.led.node {
            return Err(format!("move region {right} to datanode {} first", kept.led.node));
        }
        let led = RegionWriter { epoch: keyspace::merged_epoch(kept.led.epoch, gone.led.epoch), ..kept.led };
        let takes_over = Some(RegionPart { region_id: right.0, epoch: led.epoch.0, range: gone.range });
        self.commit(right, None);
        self.commit(
            left,
            Some(Region { led, range: Some(KeyRange { end: high.end, ..low }), takes_over, ..kept }),
        );
        Ok(())
    }

    /// Returns a region and its range if it can be split or merged now: it is in a keyspace, writable and not
    /// migrating.
    fn idle_region(&self, id: RegionId) -> Result<(Region, KeyRange), String> {
        let region =
            self.regions.get(&id).filter(|_| self.is_writable(id) && !self.migrations.contains_key(&id));
        let found = region.and_then(|region| Some((region.clone(), region.range.clone()?)));
        found.ok_or_else(|| format!("region {id} must belong to a keyspace, be writable, and not be moving"))
    }

    fn add(&mut self, region: Region) -> RegionId {
        self.last_region += 1;
        self.commit(RegionId(self.last_region), Some(region));
        RegionId(self.last_region)
    }

    /// Gives up all served states, and opens each region again under a higher epoch. Returns the regions.
    pub fn recover(&mut self) -> Vec<RegionId> {
        self.served.clear();
        let routes: Vec<(RegionId, RegionWriter)> =
            self.regions.iter().map(|(id, it)| (*id, it.led)).collect();
        for (id, led) in &routes {
            self.reroute(*id, RegionWriter { epoch: led.epoch.next(), ..*led });
        }
        routes.into_iter().map(|(id, _)| id).collect()
    }

    pub fn reroute(&mut self, id: RegionId, led: RegionWriter) {
        let Some(mut region) = self.regions.get(&id).cloned() else { return };
        if region.followers.remove(&led.node) {
            region.followers.insert(region.led.node);
        }
        self.commit(id, Some(Region { led, ..region }));
    }

    fn commit(&mut self, id: RegionId, region: Option<Region>) {
        if let Some(node) = self.regions.remove(&id).and_then(|old| self.nodes.get_mut(&old.led.node)) {
            node.regions.remove(&id);
        }
        if let Some(region) = region {
            let node = self.nodes.entry(region.led.node).or_default();
            node.regions.insert(id, Lease { epoch: region.led.epoch, granted: None });
            node.openings.reset();
            self.regions.insert(id, region);
        }
        self.revision.send_modify(|revision| *revision += 1);
    }

    /// Returns all routes in the form that frontends receive.
    pub fn routes(&self) -> impl Iterator<Item = Route> {
        self.regions.iter().map(|(id, region)| Route {
            region_id: id.0,
            node_id: region.led.node.0,
            node_addr: self.nodes.get(&region.led.node).map(|node| node.addr.clone()).unwrap_or_default(),
            epoch: region.led.epoch.0,
            state: RouteState::Serving.into(),
            range: region.range.clone(),
            group: region.keyspace.clone(),
            followers: self.route_followers(region),
            ..Route::default()
        })
    }
}

impl Region {
    pub fn needs(&self) -> Needs<'_> {
        Needs::new(&self.storage, &self.keyspace, self.range.is_some(), &[])
    }
}
