//! Runs a schedule against a world, and records the faults that took effect.
//!
//! All lanes run on one task. Each step heals its own fault, so the world has no fault left when the last lane ends. A command is
//! often refused because of a concurrent fault, and is then retried for a limited time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use metasrv_client::MetaClient;
use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::schedule::{Schedule, Step};
use crate::check::find_crashes;
use crate::text;
use crate::workload::client::Client;
use crate::workload::registers::{REGISTERS, Register};
use crate::world::World;
use crate::world::outage::{Outage, Target};

/// Time limit of one operator command.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a step is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Time for which a step is retried before its lane moves on.
const RETRY_LIMIT: Duration = Duration::from_secs(1);

/// The same while no fault of the step's kind has taken effect, and for the steps that later ones depend on.
const LONG_RETRY_LIMIT: Duration = Duration::from_secs(40);

/// A fault that took effect.
pub struct Effect {
    pub kind: &'static str,
    pub lane: usize,
    /// The start of the outage, or the time of the request.
    pub start: BootTime,
    /// The end of the outage, or the time of the response.
    pub end: BootTime,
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
    /// One line for each process that exited without being killed.
    pub crashes: Vec<String>,
}

/// The state that all lanes share.
struct Shared {
    world: Mutex<World>,
    /// The targets that are in an outage. A target has one outage at a time.
    failing: RefCell<BTreeSet<Target>>,
    injected: RefCell<Injected>,
}

/// Runs all lanes to their end, and hands the world back. `client` locates the keys.
pub async fn inject(world: World, client: &Client, schedule: &Schedule) -> (World, Injected) {
    let (meta, began) = (world.meta.clone(), now());
    let state =
        Shared { world: Mutex::new(world), failing: RefCell::default(), injected: RefCell::default() };
    let (meta, shared, end) = (&meta, &state, began + schedule.length);
    let run_lane = async |(lane, steps): (usize, &Vec<Step>)| {
        for step in steps {
            let kind = step.fault.kind;
            let is_new = || shared.injected.borrow().effects.iter().all(|effect| effect.kind != kind);
            if now().max(began + step.at) >= end && !is_new() {
                continue;
            }
            sleep((began + step.at).since(now())).await;
            let started = now();
            for number in 0.. {
                // Each retry uses another key, because the region of the first one may be unavailable. The stride has no factor in
                // common with the number of keys, so retries reach every key.
                let register = REGISTERS[step.register].after(number * 11);
                let attempt = Attempt { step, register, meta, client, lane, start: Cell::new(now()), shared };
                let why = match (step.fault.inject)(&attempt).await {
                    Ok(detail) => {
                        attempt.record(kind, detail);
                        break;
                    }
                    Err(why) => why,
                };
                if now() > started + if is_new() { LONG_RETRY_LIMIT } else { RETRY_LIMIT } {
                    shared.injected.borrow_mut().abandoned.push(format!("{:.3?} {kind}: {why}", step.at));
                    break;
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    };
    join_all(schedule.lanes.iter().enumerate().map(run_lane)).await;
    let mut injected = state.injected.into_inner();
    injected.effects.sort_by_key(|effect| effect.start);
    (state.world.into_inner(), injected)
}

/// One attempt at a step: the context in which a fault is injected.
pub struct Attempt<'a> {
    pub step: &'a Step,
    /// The register to aim at.
    pub register: &'static Register,
    pub meta: &'a MetaClient,
    pub client: &'a Client,
    lane: usize,
    start: Cell<BootTime>,
    shared: &'a Shared,
}

impl Attempt<'_> {
    /// Fails a target for the step's hold, then heals it. Returns the name of the target.
    pub async fn outage(&self, target: Target, outage: Outage) -> Result<String, String> {
        let Shared { world, failing, injected } = self.shared;
        let crashes = find_crashes(&mut *world.lock().await).await?;
        injected.borrow_mut().crashes.extend(crashes);
        if !failing.borrow_mut().insert(target) {
            return Err(format!("{target} is already failing"));
        }
        self.start.set(now());
        let failed = world.lock().await.fail(target, outage);
        sleep(self.step.hold).await;
        let healed = world.lock().await.heal(target, outage).await;
        failing.borrow_mut().remove(&target);
        if failed.and(healed)? { Ok(target.to_string()) } else { Err(format!("{target} lost no packet")) }
    }

    /// Returns the datanode that serves a register, unless that datanode is in an outage.
    pub fn owner(&self, register: &Register) -> Result<Target, String> {
        let owner = Target::Datanode(self.client.locate(&register.key)?.node_id);
        if self.shared.failing.borrow().contains(&owner) {
            Err(format!("{owner} is failing"))
        } else {
            Ok(owner)
        }
    }

    /// Returns the first replica that reports itself as the leader.
    pub async fn leader(&self) -> Result<Target, String> {
        let admin = &self.meta.admin().with_deadline(COMMAND_TIMEOUT);
        let addrs = self.shared.world.lock().await.addrs();
        let probes = addrs.into_iter().enumerate().map(|(index, addr)| {
            Box::pin(async move {
                let is_leader = admin.status_of(&addr).await.map_err(text)?.role == "leader";
                if is_leader { Ok(Target::Replica(index)) } else { Err("no replica leads".to_owned()) }
            })
        });
        select_ok(probes).await.map(|(leader, _)| leader)
    }

    /// Records that a fault of this kind has taken effect, and ends now.
    pub fn record(&self, kind: &'static str, detail: String) {
        let effect = Effect { kind, lane: self.lane, start: self.start.get(), end: now(), detail };
        self.shared.injected.borrow_mut().effects.push(effect);
    }
}
