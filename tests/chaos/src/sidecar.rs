//! `make chaos FAULT=sidecar-…`: kills and pauses applications and their sidecars, while regions move, split and merge.
//!
//! Work calls and clients increment counters in PostgreSQL, by the recipe of the manual. Each fault runs under the lease
//! rules, and with `--allow-overlap`.
//!
//! Three sidecars serve six regions. Each round moves, splits and merges regions, first alone and then beside the fault. The
//! run fails unless both of these figures are 0:
//!
//! - `sidecar_lost_writes` counts acknowledged increments that were repeated or are missing.
//! - `sidecar_overlaps_in_planned_moves` counts work calls that ran beside a newer epoch under the lease rules, while no fault
//!   was active.
//!
//! [`crate::rooms`] has the other faults with this prefix.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::http::post;
use metasrv_tests::shard::database::Database;
use metasrv_tests::sidecar::{Apps, KEYSPACE, Sidecar, late_work, seconds};
use metasrv_tests::wait::{PATIENCE, now, reach};
use rand::RngExt as _;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::order::{Order, Scale, faults};
use crate::report::{Figure, Summary, count};
use crate::status::evidence::Evidence;
use crate::storage::StorageKind;
use crate::workload::Key;
use crate::world::{Setup, World};

const CLIENTS: usize = 2;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Length of a sidecar's pause, which outlasts its leases.
const PAUSE: Duration = Duration::from_secs(7);

/// Time for which every work call and request fails. It is long enough for `status` to be judged.
const OUTAGE: Duration = Duration::from_secs(20);

/// Time for which the regions work between two faults, so that none is blamed for a crash.
const CALM: Duration = Duration::from_secs(3);

/// A hash that is no bound at the start.
const SPLIT_AT: &str = "0x3000000000000000";

faults! {
    /// A fault of a sidecar or its application.
    SidecarFault {
        /// SIGKILL for an application.
        AppKill("sidecar-app-kill", 3),
        /// SIGSTOP for an application.
        AppPause("sidecar-app-pause", 3),
        /// SIGKILL for a sidecar.
        Kill("sidecar-kill", 3),
        /// SIGSTOP for a sidecar, until its regions have left.
        Pause("sidecar-pause", 3),
        /// The applications reach no database, and fail every call.
        Outage("sidecar-outage", 1),
    }
    const FULL: Scale = Scale { nodes: 3, regions: 2 };
    const QUICK: Scale = Scale { nodes: 2, regions: 2 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Postgres];
    const IS_ISOLATED: bool = false;
    const IS_VERIFIED: bool = false;

    fn supports(self, storage: StorageKind) -> bool {
        storage == StorageKind::Postgres
    }
}

/// Runs all rounds in both modes, and prints their figures. Returns the figures, and whether each kept its limit.
pub async fn run(order: &Order<SidecarFault>) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    for allows_overlap in [false, true] {
        match run_mode(order, allows_overlap).await {
            Ok(figures) => {
                has_passed &= !figures.iter().any(Figure::fails);
                figures.into_iter().for_each(|figure| summary.add(StorageKind::Postgres, figure));
            }
            Err(why) => {
                eprintln!("error: {why}");
                has_passed = false;
            }
        }
    }
    let figures = summary.print();
    println!("sidecar {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

async fn run_mode(order: &Order<SidecarFault>, allows_overlap: bool) -> Result<Vec<Figure>, String> {
    let world = World::start(Setup::default()).await?;
    let (scale, mode) = (order.scale(), if allows_overlap { "--allow-overlap" } else { "" });
    let regions = scale.nodes * u64::from(scale.regions);
    let flags = format!(
        "--metasrv {} --work --route /keys/{{key}} --regions {regions} {mode}",
        world.addrs().join(",")
    );
    let (apps, database) = (Apps::new(world.directory(), &flags), Database::start());
    Apps::create_table(&database).await;
    let mut trial = Trial { sidecars: Vec::new(), addrs: Arc::default(), apps, database, world, overlaps: 0 };
    trial.set_database(true);
    for _ in 0..scale.nodes {
        trial.add_sidecar().await;
    }
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(increment(
            format!("client-{client}"),
            Arc::clone(&trial.addrs),
            Arc::clone(&trial.world.watch.evidence),
        ));
    }
    let rounds = async {
        for &fault in &order.faults {
            for number in 1..=order.rounds_of(fault) {
                let (began, round) = (
                    now(),
                    format!("{} {number}/{} {mode}", crate::order::Kind::name(fault), order.rounds_of(fault)),
                );
                trial.run_round(fault).await.map_err(|why| format!("{round}: {why}"))?;
                println!("{}: {:.0?}", round.trim_end(), now().since(began));
            }
        }
        Ok(())
    };
    let result = rounds.await;
    trial.world.explain(result).await?;
    let (lost, all) = trial.apps.lost_writes(&trial.database).await;
    let mut figures = vec![
        Figure::new("sidecar_lost_writes", count(lost), "writes").at_most(0.0),
        Figure::new("sidecar_writes", count(all), "writes"),
    ];
    // With `--allow-overlap`, no move waits for a call.
    figures.extend((!allows_overlap).then(|| {
        Figure::new("sidecar_overlaps_in_planned_moves", count(trial.overlaps), "calls").at_most(0.0)
    }));
    if order.options.keep || figures.iter().any(Figure::fails) {
        println!("logs are kept in {}", trial.world.keep_logs().await);
    }
    Ok(figures)
}

/// Increments counters through random sidecars. The handler of a request that has failed may still run, so each
/// failure ends the use of its counter.
async fn increment(client: String, addrs: Arc<Mutex<Vec<String>>>, evidence: Arc<Mutex<Evidence>>) {
    let (key, mut failures) = (Key::ranged(client.clone()), 0);
    loop {
        let addr = {
            let addrs = addrs.lock();
            addrs[rand::rng().random_range(0..addrs.len())].clone()
        };
        let began = now();
        let reply = post(&addr, &format!("/keys/{client}-{failures}/increment"), "").await;
        let has_succeeded = reply.is_ok_and(|reply| reply.status == 200);
        evidence.lock().record(&key, began, has_succeeded, now());
        failures += u64::from(!has_succeeded);
        sleep(REQUEST_INTERVAL).await;
    }
}

struct Trial {
    sidecars: Vec<Sidecar>,
    /// The addresses that clients use.
    addrs: Arc<Mutex<Vec<String>>>,
    apps: Apps,
    database: Database,
    world: World,
    /// Number of work calls that ran beside a newer epoch while no fault was active.
    overlaps: usize,
}

impl Trial {
    fn set_database(&self, is_up: bool) {
        self.apps
            .set(json!({ "postgres": self.database.port, "work_ms": 100, "again_ms": 100, "fails": !is_up }));
    }

    async fn add_sidecar(&mut self) {
        self.sidecars.push(self.apps.start("").await);
        *self.addrs.lock() = self.sidecars.iter().map(|sidecar| sidecar.addr.clone()).collect();
    }

    /// Waits until the cluster is healthy, and each region has completed another work call.
    async fn settle(&self) -> Result<(), String> {
        self.world.command("wait --for healthy --timeout 25s").await?;
        let since = seconds();
        for region in self.world.regions().await? {
            self.apps
                .call("work", PATIENCE, |it| {
                    it.region() == region.region_id && it.began > since && it.has_ended
                })
                .await?;
        }
        Ok(())
    }

    /// Returns the commands that move a region, split one and merge it again.
    async fn changes(&self) -> Result<[String; 3], String> {
        let regions = self.world.regions().await?;
        let region = regions[rand::rng().random_range(0..regions.len())].region_id;
        let reshape = |verb| format!("keyspace {verb} {KEYSPACE} --at {SPLIT_AT} --wait --timeout 20s");
        Ok([format!("region migrate {region} --wait --timeout 20s"), reshape("split"), reshape("merge")])
    }

    async fn run_round(&mut self, fault: SidecarFault) -> Result<(), String> {
        reach("the keyspace exists", async || self.world.regions().await?.pop().ok_or_else(String::new))
            .await?;
        self.settle().await?;
        let planned_from = seconds();
        for command in self.changes().await? {
            reach(&command, async || self.world.command(&command).await).await?;
        }
        self.settle().await?;
        sleep(CALM).await;
        self.overlaps +=
            late_work(&self.apps.calls("work")).iter().filter(|call| call.ran_until > planned_from).count();
        if fault == SidecarFault::Outage {
            self.set_database(false);
            sleep(OUTAGE).await;
            self.set_database(true);
            return self.settle().await;
        }

        let regions = self.world.regions().await?;
        let owner = regions[rand::rng().random_range(0..regions.len())].node_id;
        let at = self.sidecars.iter().position(|it| it.id == owner).ok_or("a region has an unknown owner")?;
        let (mut victim, changes) = (self.sidecars.swap_remove(at), self.changes().await?);
        let disturbed = async {
            for command in &changes {
                // The fault may end any of them.
                self.world.metactl(command).await;
            }
        };
        let inject = async {
            let delay = Duration::from_millis(rand::rng().random_range(0..500));
            sleep(delay).await;
            match fault {
                SidecarFault::AppKill => victim.signal_app(Signal::KILL),
                SidecarFault::AppPause => victim.signal_app(Signal::STOP),
                SidecarFault::Kill | SidecarFault::Outage => victim.process.signal(Signal::KILL),
                SidecarFault::Pause => {
                    victim.process.signal(Signal::STOP);
                    sleep(PAUSE).await;
                    victim.process.signal(Signal::CONT);
                    sleep(CALM).await;
                    victim.process.signal(Signal::TERM);
                }
            }
            victim.process.ended(PATIENCE).await;
        };
        tokio::join!(disturbed, inject);
        self.add_sidecar().await;
        self.settle().await?;
        // The next round splits there again.
        self.world.metactl(&changes[2]).await;
        self.settle().await
    }
}
