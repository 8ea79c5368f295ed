//! Runs a schedule against a world, and records the faults that took effect.
//!
//! All lanes run on one task. Each step heals its own fault, so the world has no fault left when the last lane ends. A command is
//! often refused because of a concurrent fault, and is then retried for a limited time.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DrainNodeRequest, FencingRequest, MergeRequest, SplitRequest};
use tokio::time::{sleep, timeout};

use super::frontend::Frontend;
use super::keys::{KEYS, KEYS_PER_KEYSPACE, Key};
use super::schedule::{Change, Fault, Outage, Schedule, Step};
use super::world::{REASON, Target, World, end_drain, read_events};
use crate::wait::now;

/// Time limit of one operator command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a step is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time for which a step is retried before its lane moves on.
const RETRY_LIMIT: Duration = Duration::from_secs(1);

/// The same while no fault of the step's kind has taken effect, and for the steps that later ones depend on.
const LONG_RETRY_LIMIT: Duration = Duration::from_secs(40);

/// A fault that took effect. Times count from the start of the round.
#[derive(Clone, Debug)]
pub struct Effect {
    /// One of [`super::schedule::KINDS`].
    pub kind: &'static str,
    /// The lane that caused the fault.
    pub lane: usize,
    /// The start of the outage, or the time of the request.
    pub start: Duration,
    /// The end of the outage, or the time of the response.
    pub end: Duration,
    /// The process or regions that were hit.
    pub detail: String,
}

/// The outcome of a schedule.
#[derive(Default)]
pub struct Injected {
    /// The faults that took effect.
    pub effects: Vec<Effect>,
    /// The steps that never took effect, each with its last error.
    pub abandoned: Vec<String>,
    /// Processes that exited without being killed.
    pub crashed: Vec<Target>,
}

/// Runs all lanes to their end. Times count from `origin`.
pub async fn inject(
    world: &mut World,
    operator: &Frontend,
    schedule: &Schedule,
    origin: BootTime,
) -> Injected {
    let (world, failing, injected) = (RefCell::new(world), RefCell::default(), RefCell::default());
    let lanes = schedule.lanes.iter().enumerate().map(|(index, steps)| {
        let lane = Lane { index, origin, operator, world: &world, failing: &failing, injected: &injected };
        lane.run(steps, schedule.length)
    });
    join_all(lanes).await;
    let mut injected: Injected = injected.into_inner();
    injected.crashed.extend(world.into_inner().restart_crashed());
    injected.effects.sort_by_key(|effect| effect.start);
    injected
}

/// One lane, and the state that it shares with the others.
struct Lane<'a, 'w> {
    index: usize,
    origin: BootTime,
    operator: &'a Frontend,
    world: &'a RefCell<&'w mut World>,
    /// The processes that are in an outage. A process has one outage at a time.
    failing: &'a RefCell<BTreeSet<Target>>,
    injected: &'a RefCell<Injected>,
}

impl Lane<'_, '_> {
    async fn run(self, steps: &[Step], length: Duration) {
        for step in steps {
            let kind = step.fault.kind();
            let is_new = || self.injected.borrow().effects.iter().all(|effect| effect.kind != kind);
            if step.at.max(self.elapsed()) >= length && !is_new() {
                continue;
            }
            sleep(step.at.saturating_sub(self.elapsed())).await;
            let started = self.elapsed();
            for attempt in 0.. {
                let Err(why) = self.attempt(step, attempt).await else { break };
                // Fencing alternates, so skipping one switch would void the next one too.
                let is_due = matches!(step.fault, Fault::Fencing(_)) && self.elapsed() < length;
                let limit = if is_new() || is_due { LONG_RETRY_LIMIT } else { RETRY_LIMIT };
                if self.elapsed() > started + limit {
                    self.injected.borrow_mut().abandoned.push(format!("{started:.3?} {kind}: {why}"));
                    break;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Tries a step once. Each retry uses another key, because the region of the first one may be unavailable.
    async fn attempt(&self, step: &Step, attempt: usize) -> Result<(), String> {
        // The stride has no factor in common with the number of keys, so retries reach every key.
        let pick = |index: usize| KEYS[index].after(attempt * 11);
        let mut start = self.elapsed();
        let mut outage_of = async |target, outage| {
            start = self.elapsed();
            self.outage(target, outage, step.hold).await
        };
        let detail = match step.fault {
            Fault::Datanode(outage, key) => outage_of(self.healthy_owner(pick(key))?, outage).await?,
            Fault::Leader(outage) => outage_of(self.leader().await?, outage).await?,
            Fault::EtcdPause(member) => outage_of(Target::Etcd(member), Outage::Pause).await?,
            Fault::Transfer => {
                let admin = self.operator.client.admin().with_deadline(COMMAND_TIMEOUT);
                format!("term {} ended", admin.transfer_leadership("", REASON).await.map_err(text)?)
            }
            Fault::Ranges(change, key) => {
                let (bound, left) = self.bound(change, pick(key))?;
                if change == Change::Merge {
                    // A merge may begin with a migration, which would block this lane until the outage ends.
                    self.healthy_owner(left).and(self.healthy_owner(bound))?;
                }
                self.change(change, bound).await?
            }
            Fault::Interrupted { change, key, outage, delay } => {
                self.interrupt(change, pick(key), delay, outage, step.hold).await?
            }
            Fault::Drain(key) => return self.drain(pick(key), step).await,
            Fault::Fencing(on) => self.switch_fencing(on).await?,
        };
        self.record(step.fault, start, detail);
        Ok(())
    }

    /// Fails a process for `hold`, then heals it. Returns the name of the process.
    async fn outage(&self, target: Target, outage: Outage, hold: Duration) -> Result<String, String> {
        let crashed = self.world.borrow_mut().restart_crashed();
        self.injected.borrow_mut().crashed.extend(crashed);
        if !self.failing.borrow_mut().insert(target) {
            return Err(format!("{target} is already failing"));
        }
        let failed = self.world.borrow_mut().fail(target, outage);
        sleep(hold).await;
        let healed = self.world.borrow_mut().heal(target, outage);
        self.failing.borrow_mut().remove(&target);
        if failed.and(healed)? { Ok(target.to_string()) } else { Err(format!("{target} lost no packet")) }
    }

    /// Requests a split or merge, and fails the datanode that takes the keys over.
    async fn interrupt(
        &self,
        change: Change,
        key: &'static Key,
        delay: Duration,
        outage: Outage,
        hold: Duration,
    ) -> Result<String, String> {
        let (bound, left) = self.bound(change, key)?;
        let target = self.healthy_owner(left)?;
        let request = self.change(change, bound).shared();
        if let Ok(Err(refusal)) = timeout(delay, request.clone()).await {
            return Err(refusal);
        }
        let start = self.elapsed();
        let (failed, changed) = tokio::join!(self.outage(target, outage, hold), request);
        let name = failed?;
        match changed {
            Ok(regions) => Ok(format!("{regions}; {outage:?} of {name} at {:.6}", start.as_secs_f64())),
            Err(why) => {
                // The outage happened, although the change was not confirmed.
                let detail = format!("{name}, during a {change:?} at {} that failed: {why}", key.name);
                self.record(Fault::Datanode(outage, key.index), start, detail);
                Err(why)
            }
        }
    }

    /// Finds the nearest bound at or after `key` for a split or merge. Returns the first key above the bound and the last one below.
    fn bound(&self, change: Change, key: &Key) -> Result<(&'static Key, &'static Key), String> {
        let region = |key: &Key| self.operator.locate(key).map(|route| route.region_id);
        let neighbours =
            (0..KEYS_PER_KEYSPACE).map(|distance| (key.after(distance + 1), key.after(distance)));
        neighbours
            .filter(|(right, left)| right.index > left.index)
            .find(|(right, left)| (region(right) == region(left)) == (change == Change::Split))
            .ok_or_else(|| format!("keyspace {} has no place for a {change:?}", key.keyspace_name()))
    }

    /// Splits at the key, or merges the key's region into its left neighbour. Returns the regions and their new epoch.
    async fn change(&self, change: Change, key: &Key) -> Result<String, String> {
        let keyspaces = self.operator.client.keyspaces().with_deadline(COMMAND_TIMEOUT);
        let (keyspace, reason) = (key.keyspace_name().to_owned(), REASON.to_owned());
        let (left, right, epoch) = match change {
            Change::Split => {
                let request = SplitRequest { keyspace, at: key.place.clone(), reason, ..Default::default() };
                let done = keyspaces.split(request).await.map_err(text)?;
                (done.left_region_id, done.right_region_id, done.epoch)
            }
            Change::Merge => {
                // The initial bounds of the hash keyspace lie between keys.
                let located =
                    keyspaces.locate(&keyspace, vec![key.name.clone().into()]).await.map_err(text)?;
                let range = located.routes.into_iter().find_map(|route| route.range);
                let at = range.ok_or_else(|| format!("{} has no route", key.name))?.start;
                let done = keyspaces.merge(MergeRequest { keyspace, at, reason }).await.map_err(text)?;
                (done.region_id, done.merged_region_id, done.epoch)
            }
        };
        Ok(format!("at {}: regions {left} and {right}, epoch {epoch}", key.name))
    }

    /// Drains the key's datanode for the step's hold, then uncordons it. The drain took effect if a region migrated away.
    async fn drain(&self, key: &Key, step: &Step) -> Result<(), String> {
        let client = &self.operator.client;
        let node_id = self.operator.locate(key).ok_or_else(|| format!("{} has no route", key.name))?.node_id;
        let request = DrainNodeRequest { node_id, reason: REASON.to_owned(), ..Default::default() };
        let start = self.elapsed();
        let begun = client.operations().with_deadline(COMMAND_TIMEOUT).drain_node(request).await;
        if begun.is_ok() {
            sleep(step.hold).await;
        }
        // A request that failed may have started a drain too.
        while let Err(why) = end_drain(client, node_id).await {
            if self.elapsed() > start + LONG_RETRY_LIMIT {
                return Err(why);
            }
            sleep(RETRY_INTERVAL).await;
        }
        let id = begun.map_err(text)?.procedure_id;
        let mut events = Vec::new();
        read_events(client, &mut events).await?;
        let since = events.iter().skip_while(|event| event.procedure_id != id);
        match since.filter(|event| event.kind == "region_migrated" && event.from_node_id == node_id).count() {
            0 => Err(format!("no region left datanode {node_id}")),
            moved => {
                self.record(step.fault, start, format!("datanode-{node_id}, {moved} regions migrated"));
                Ok(())
            }
        }
    }

    /// Switches fencing. Fails if fencing already has the wanted state.
    async fn switch_fencing(&self, on: bool) -> Result<String, String> {
        let operations = self.operator.client.operations().with_deadline(COMMAND_TIMEOUT);
        let request = |on| FencingRequest { on, reason: REASON.to_owned() };
        let before = operations.fencing(request(None)).await.map_err(text)?.state;
        if (before == "on") == on {
            // An earlier request may have taken effect without a response. Switch back, so that the retry has a known effect.
            operations.fencing(request(Some(!on))).await.map_err(text)?;
            return Err(format!("fencing was already {before}"));
        }
        let after = operations.fencing(request(Some(on))).await.map_err(text)?.state;
        if (after == "on") == on {
            Ok(format!("{before} -> {after}"))
        } else {
            Err(format!("fencing is {after}"))
        }
    }

    /// Returns the datanode that serves the key, unless it is in an outage.
    fn healthy_owner(&self, key: &Key) -> Result<Target, String> {
        let route = self.operator.locate(key);
        let index = route.and_then(|route| usize::try_from(route.node_id).ok()?.checked_sub(1));
        let owner = index.map(Target::Datanode).filter(|owner| !self.failing.borrow().contains(owner));
        owner.ok_or_else(|| format!("{} has no healthy datanode", key.name))
    }

    /// Returns the first replica that reports itself as the leader.
    async fn leader(&self) -> Result<Target, String> {
        let admin = &self.operator.client.admin().with_deadline(COMMAND_TIMEOUT);
        let addrs = self.world.borrow().servers.addrs();
        let probes = addrs.into_iter().enumerate().map(|(index, addr)| {
            Box::pin(async move {
                let is_leader = admin.status_of(&addr).await.map_err(text)?.role == "leader";
                if is_leader { Ok(Target::Replica(index)) } else { Err("no replica leads".to_owned()) }
            })
        });
        select_ok(probes).await.map(|(leader, _)| leader)
    }

    fn record(&self, fault: Fault, start: Duration, detail: String) {
        let effect = Effect { kind: fault.kind(), lane: self.index, start, end: self.elapsed(), detail };
        self.injected.borrow_mut().effects.push(effect);
    }

    fn elapsed(&self) -> Duration {
        now().since(self.origin)
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
