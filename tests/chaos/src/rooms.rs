//! `make chaos FAULT=sidecar-rooms` and its like: applications that keep their state in memory, behind sidecars with TLS.
//!
//! The *planned changes* are a scale-out, a scale-in, a rolling restart, a move, a split and a merge. Each fault has a figure
//! that must be 0:
//!
//! - `sidecar-rooms`: 40 rooms of three WebSockets go through the planned changes, a kill and a pause. One client of every room
//!   reconnects after each step. `sidecar_split_rooms` is the most rooms whose members kept getting replies from different
//!   processes after a step. `nginx_split_rooms` is its control, and has no limit.
//! - `sidecar-state`: 40 counters go through the planned changes, and `close` saves for 3 s.
//!   `sidecar_state_lost_in_planned_moves` counts the counters that lost an acknowledged increment.
//! - `sidecar-singleton`: with `--while-owner`, the region moves, its sidecar gets SIGTERM or SIGKILL, and its application gets
//!   SIGKILL. `sidecar_singleton_overlaps` counts the times that an application ran after its successor had started.
//!
//! `sidecar-sessions` measures a cost, and has no limit: the WebSockets of single users that a change ends, beside those behind nginx.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::figures::Figures;
use metasrv_tests::http::{get, post};
use metasrv_tests::nginx::Nginx;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::Secured;
use metasrv_tests::sidecar::{Apps, KEYSPACE, late_work, public_addr, seconds};
use metasrv_tests::wait::{PATIENCE, reach};
use metasrv_tests::websocket::WebSocket;
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::order::{Order, Scale, faults};
use crate::report::{count, percentile};
use crate::storage::StorageKind;

const ROOMS: usize = 40;
const MEMBERS_PER_ROOM: usize = 3;
const SESSIONS: usize = 120;
const MESSAGE_INTERVAL: Duration = Duration::from_millis(500);

/// Time after which a member gives up on a silent connection. It outlasts a pause.
const SILENCE: Duration = Duration::from_secs(10);

/// Length of a pause, which outlasts the leases.
const PAUSE: Duration = Duration::from_secs(7);

/// A hash that is no bound at the start.
const SPLIT_AT: &str = "0x3000000000000000";

faults! {
    /// A series of changes under applications that keep their state in memory.
    RoomFault {
        /// WebSockets through scaling, a rolling restart, a kill, a pause, a split and a merge. The same behind nginx.
        Rooms("sidecar-rooms", 2),
        /// Counters that are saved at `close` for 3 s, through all planned changes.
        State("sidecar-state", 1),
        /// One application with `--while-owner`, through moves, stops and kills.
        Singleton("sidecar-singleton", 3),
        /// WebSockets of single users through a scale-out, a kill and an outage of metasrv. The same behind nginx.
        Sessions("sidecar-sessions", 5),
    }
    const FULL: Scale = Scale { nodes: 3, regions: 2 };
    const QUICK: Scale = Scale { nodes: 2, regions: 2 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Postgres];
    const IS_ISOLATED: bool = false;
    const IS_VERIFIED: bool = false;
}

/// Runs all rounds, and prints their figures. Returns the figures, and whether each kept its limit.
pub async fn run(order: &Order<RoomFault>) -> (Figures, bool) {
    let (mut figures, mut has_passed) = (Figures::default(), true);
    for &fault in &order.faults {
        let (scale, rounds) = (order.scale(), order.rounds_of(fault));
        let (name, unit, result) = match fault {
            RoomFault::Rooms => ("sidecar_split_rooms", "rooms", split_rooms(scale, rounds, false).await),
            RoomFault::State => {
                ("sidecar_state_lost_in_planned_moves", "counters", lost_state(scale, rounds).await)
            }
            RoomFault::Singleton => ("sidecar_singleton_overlaps", "lives", overlaps(scale, rounds).await),
            RoomFault::Sessions => {
                for has_nginx in [false, true] {
                    if let Err(why) = lost_sessions(scale, rounds, has_nginx, &mut figures).await {
                        eprintln!("error: sidecar-sessions: {why}");
                        has_passed = false;
                    }
                }
                continue;
            }
        };
        has_passed &= result == Ok(0);
        let mut results = vec![(name, result)];
        if fault == RoomFault::Rooms {
            results.push(("nginx_split_rooms", split_rooms(scale, rounds, true).await));
        }
        for (name, result) in results {
            match result {
                Ok(value) => figures.add(name, count(value), unit),
                Err(why) => {
                    eprintln!("error: {name}: {why}");
                    has_passed = false;
                }
            }
        }
    }
    println!("rooms {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// A step of a round.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// Starts the server with this index, unless it runs.
    Start(usize),
    /// Sends a signal to a server, and waits for its exit.
    End(usize, Signal),
    Pause(usize),
    /// `keyspace split` or `keyspace merge`.
    Reshape(&'static str),
    Move,
    /// Starts the server with this index, and gives it its share of the regions.
    Grow(usize),
    /// Freezes metasrv until the leases have expired.
    Outage,
}

/// Returns the steps of scaling out and in, a rolling restart, a move, a split and a merge.
fn planned_changes(nodes: usize) -> Vec<Change> {
    let restarts = (0..nodes).flat_map(|at| [Change::End(at, Signal::TERM), Change::Start(at)]);
    let scaling = [Change::Start(nodes), Change::End(nodes, Signal::TERM)];
    scaling
        .into_iter()
        .chain(restarts)
        .chain([Change::Move, Change::Reshape("split"), Change::Reshape("merge")])
        .collect()
}

/// The servers of one application: sidecars, or bare applications behind nginx.
struct Servers {
    /// Each server's process while it runs, and the address at which it listens.
    servers: Vec<(Option<Process>, String)>,
    /// The addresses that clients use.
    addrs: Arc<Mutex<Vec<String>>>,
    nginx: Option<Nginx>,
    /// Number of applications that were killed. Three make a crash loop, with which the cluster must be unhealthy.
    crashes: usize,
    apps: Apps,
    site: Secured,
}

impl Servers {
    async fn start(scale: Scale, flags: &str, has_nginx: bool) -> Result<Servers, String> {
        let site = Secured::start(1, 0).await;
        let apps = Apps::new(site.directory(), &format!("{} {flags}", site.enrol_sidecars(KEYSPACE)));
        let servers = (0..=scale.nodes).map(|_| (None, format!("127.0.0.1:{}", free_port()))).collect();
        let mut this = Servers { servers, addrs: Arc::default(), nginx: None, crashes: 0, apps, site };
        for at in 0..this.servers.len() - 1 {
            this.start_server(at, has_nginx).await?;
        }
        if has_nginx {
            // By default, nginx would avoid a restarted server for 10 s, and split its rooms only then.
            let list: String =
                this.servers.iter().map(|(_, addr)| format!("server {addr} max_fails=0;")).collect();
            let location = "location / { proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; \
                            proxy_set_header Connection upgrade; }";
            this.nginx = Some(
                Nginx::start(&format!("upstream app {{ hash $uri consistent; {list} }}"), location).await,
            );
        }
        this.settle().await?;
        Ok(this)
    }

    async fn start_server(&mut self, at: usize, is_bare: bool) -> Result<(), String> {
        let (process, addr) = &mut self.servers[at];
        if is_bare {
            let (port, directory) =
                (addr.replace("127.0.0.1:", "PORT="), self.apps.log_file().with_file_name(""));
            *process =
                Some(Process::start(&port, Path::new("env"), [&port, "python3", "app.py"], &directory));
            return reach("the application listens", async || get(addr, "/").await.map(drop)).await;
        }
        let (public, flag) = public_addr();
        (*process, *addr) = (Some(self.apps.start(&flag).await.process), public);
        Ok(())
    }

    /// Gives the clients the addresses of the running servers, and waits until the cluster is healthy.
    async fn settle(&mut self) -> Result<(), String> {
        if let Some(nginx) = &self.nginx {
            *self.addrs.lock() = vec![format!("127.0.0.1:{}", nginx.port)];
            return Ok(());
        }
        let running = self.servers.iter().filter(|(process, _)| process.is_some());
        *self.addrs.lock() = running.map(|(_, addr)| addr.clone()).collect();
        if self.crashes >= 3 {
            let is_served =
                async || match &self.site.command("region list --no-writer -o json").await?.rows()[..] {
                    [] => Ok(()),
                    regions => Err(format!("{regions:?}")),
                };
            return reach("every region has a writer", is_served).await;
        }
        self.site.command(&format!("wait --for healthy --keyspace {KEYSPACE} --timeout 25s")).await.map(drop)
    }

    async fn apply(&mut self, change: Change) -> Result<(), String> {
        match change {
            Change::Start(at) if self.servers[at].0.is_none() => {
                self.start_server(at, self.nginx.is_some()).await?
            }
            Change::Start(_) => {}
            Change::End(at, signal) => {
                let mut process = self.servers[at].0.take().ok_or("the server does not run")?;
                self.addrs.lock().retain(|addr| *addr != self.servers[at].1);
                process.signal(signal);
                process.ended(PATIENCE).await;
            }
            Change::Pause(at) => {
                let process = self.servers[at].0.as_ref().ok_or("the server does not run")?;
                process.signal(Signal::STOP);
                sleep(PAUSE).await;
                process.signal(Signal::CONT);
            }
            Change::Grow(at) => {
                self.start_server(at, self.nginx.is_some()).await?;
                if self.nginx.is_none() {
                    let line = "rebalance --wait --timeout 25s";
                    reach(line, async || self.site.command(line).await).await?;
                }
            }
            Change::Outage => {
                self.site.replicas[0].process.signal(Signal::STOP);
                sleep(PAUSE).await;
                self.site.replicas[0].process.signal(Signal::CONT);
            }
            Change::Reshape(_) | Change::Move if self.nginx.is_some() => {}
            Change::Reshape(verb) => {
                let line = format!("keyspace {verb} {KEYSPACE} --at {SPLIT_AT} --wait --timeout 25s");
                // The balancer may be moving the region.
                reach(&line, async || self.site.command(&line).await).await?;
            }
            Change::Move => {
                let moved = async || {
                    let regions = self.site.command("region list -o json").await?.rows();
                    let region =
                        regions.choose(&mut rand::rng()).ok_or("there is no region")?["region_id"].clone();
                    self.site.command(&format!("region migrate {region} --wait --timeout 25s")).await
                };
                reach("a region moves", moved).await?;
            }
        }
        self.settle().await.map_err(|why| format!("after {change:?}: {why}"))
    }
}

/// The process that last replied to a member, and the time at which the member had sent that message.
type Seat = Arc<Mutex<Option<(String, f64)>>>;

/// Stays in a room, and joins it again whenever the connection ends.
async fn member(room: usize, addrs: Arc<Mutex<Vec<String>>>, seat: Seat) {
    loop {
        let addr = addrs.lock().choose(&mut rand::rng()).cloned().unwrap_or_default();
        if let Ok(Ok(mut socket)) =
            timeout(SILENCE, WebSocket::connect(&addr, &format!("/keys/{room}/socket"))).await
        {
            let mut sent_at = seconds();
            while let Ok(Some(reply)) = timeout(SILENCE, socket.exchange("hello")).await {
                *seat.lock() = reply.split(' ').next().map(|process| (process.to_owned(), sent_at));
                sleep(MESSAGE_INTERVAL).await;
                sent_at = seconds();
            }
        }
        *seat.lock() = None;
        sleep(MESSAGE_INTERVAL / 5).await;
    }
}

/// Returns the number of rooms in which two members keep getting replies from different processes.
async fn count_split(seats: &[Seat]) -> Result<usize, String> {
    let look = async || {
        let since = seconds();
        let fresh =
            |seat: &Seat| seat.lock().clone().filter(|(_, at)| *at > since).map(|(process, _)| process);
        let all = async || seats.iter().map(fresh).collect::<Option<Vec<_>>>().ok_or_else(String::new);
        reach("every member has a reply", all).await
    };
    // A room that moves during one look has members that are about to lose their old connection.
    let (first, second) = (look().await?, look().await?);
    let rooms = first.chunks(MEMBERS_PER_ROOM).zip(second.chunks(MEMBERS_PER_ROOM));
    Ok(rooms.filter(|(first, second)| first == second && first.iter().any(|it| *it != first[0])).count())
}

/// Returns the highest number of split rooms after any change. One client of every room reconnects after each change.
async fn split_rooms(scale: Scale, rounds: usize, has_nginx: bool) -> Result<usize, String> {
    let regions = scale.nodes * u64::from(scale.regions);
    let mut servers =
        Servers::start(scale, &format!("--no-hooks --route /keys/{{key}} --regions {regions}"), has_nginx)
            .await?;
    let (seats, mut tasks) =
        ((0..ROOMS * MEMBERS_PER_ROOM).map(|_| Seat::default()).collect::<Vec<_>>(), JoinSet::new());
    let addrs = Arc::clone(&servers.addrs);
    let mut join =
        |at: usize| tasks.spawn(member(at / MEMBERS_PER_ROOM, Arc::clone(&addrs), Arc::clone(&seats[at])));
    let (mut members, mut worst) = ((0..seats.len()).map(&mut join).collect::<Vec<_>>(), 0);
    let faults = [Change::End(0, Signal::KILL), Change::Start(0), Change::Pause(1)];
    let changes = [planned_changes(servers.servers.len() - 1), faults.into()].concat();
    for change in changes.repeat(rounds) {
        servers.apply(change).await?;
        for at in (0..seats.len()).step_by(MEMBERS_PER_ROOM) {
            std::mem::replace(&mut members[at], join(at)).abort();
        }
        let split = count_split(&seats).await.map_err(|why| format!("after {change:?}: {why}"))?;
        println!(
            "{}, {change:?}: {split} of {ROOMS} rooms are split",
            if has_nginx { "nginx" } else { "sidecars" }
        );
        worst = worst.max(split);
    }
    Ok(worst)
}

/// Adds a figure for each change: the median number of WebSockets that it ends. Each WebSocket has a key of its own.
async fn lost_sessions(
    scale: Scale,
    rounds: usize,
    has_nginx: bool,
    figures: &mut Figures,
) -> Result<(), String> {
    let flags = format!("--no-hooks --route /keys/{{key}} --regions {}", scale.nodes * (scale.nodes + 1));
    let mut servers = Servers::start(scale, &flags, has_nginx).await?;
    let spare = servers.servers.len() - 1;
    let cases = [
        ("scale_out", Change::Grow(spare), Some(Change::End(spare, Signal::TERM))),
        ("kill", Change::End(0, Signal::KILL), Some(Change::Grow(0))),
        ("outage", Change::Outage, None),
    ];
    for (name, change, undo) in cases {
        let mut counts = Vec::new();
        for _ in 0..rounds {
            let (addrs, mut sockets) = (servers.addrs.lock().clone(), Vec::new());
            for (key, addr) in (0..SESSIONS).zip(addrs.iter().cycle()) {
                let path = format!("/keys/{key}/socket");
                sockets.push(reach("a session opens", async || WebSocket::connect(addr, &path).await).await?);
            }
            servers.apply(change).await?;
            let replies = join_all(sockets.iter_mut().map(|it| timeout(SILENCE, it.exchange("hello")))).await;
            counts.push(replies.iter().filter(|reply| !matches!(reply, Ok(Some(_)))).count());
            drop(sockets);
            if let Some(undo) = undo {
                servers.apply(undo).await?;
            }
        }
        let (proxy, median) = (if has_nginx { "nginx" } else { "sidecar" }, percentile(&counts, 50));
        println!("{proxy}, {change:?}: {counts:?} of {SESSIONS} sessions are lost");
        figures.add(&format!("{proxy}_sessions_lost_in_{name}"), count(median), "sessions");
    }
    Ok(())
}

/// Increments a counter in memory without end, and notes it in `lost` if it ever falls back.
async fn increment(
    key: usize,
    addrs: Arc<Mutex<Vec<String>>>,
    seat: Seat,
    lost: Arc<Mutex<BTreeSet<usize>>>,
) {
    let mut acknowledged = 0_u64;
    loop {
        let (addr, sent_at) = (addrs.lock().choose(&mut rand::rng()).cloned().unwrap_or_default(), seconds());
        let reply =
            post(&addr, &format!("/keys/{key}/count"), "").await.ok().filter(|reply| reply.status == 200);
        if let Some(value) = reply.and_then(|reply| reply.body.parse().ok()) {
            lost.lock().extend((value <= acknowledged).then_some(key));
            (acknowledged, *seat.lock()) = (value, Some((String::new(), sent_at)));
        }
        sleep(MESSAGE_INTERVAL).await;
    }
}

/// Returns the number of counters that have lost an acknowledged increment.
async fn lost_state(scale: Scale, rounds: usize) -> Result<usize, String> {
    let regions = scale.nodes * u64::from(scale.regions);
    let mut servers =
        Servers::start(scale, &format!("--route /keys/{{key}} --regions {regions}"), false).await?;
    servers.apps.set(json!({ "save_ms": 3_000 }));
    let (seats, lost, mut tasks) =
        ((0..ROOMS).map(|_| Seat::default()).collect::<Vec<_>>(), Arc::default(), JoinSet::new());
    for (key, seat) in seats.iter().enumerate() {
        tasks.spawn(increment(key, Arc::clone(&servers.addrs), Arc::clone(seat), Arc::clone(&lost)));
    }
    for change in planned_changes(servers.servers.len() - 1).repeat(rounds) {
        count_split(&seats).await?;
        servers.apply(change).await?;
        println!("state, {change:?}: {} of {ROOMS} counters are lost", lost.lock().len());
    }
    count_split(&seats).await?;
    Ok(lost.lock().len())
}

/// Returns the number of times that an application ran after its successor had started.
async fn overlaps(scale: Scale, rounds: usize) -> Result<usize, String> {
    let mut servers =
        Servers::start(scale, "--while-owner --regions 1 --shutdown-timeout 25s", false).await?;
    let mut life = servers.apps.call("work", PATIENCE, |_| true).await?;
    for round in 0..rounds {
        servers.apps.set(json!({ "stop_ms": if round % 2 == 0 { 20_000 } else { 0 } }));
        for (signal, is_for_app) in [
            (None, false),
            (Some(Signal::TERM), false),
            (Some(Signal::KILL), false),
            (Some(Signal::KILL), true),
        ] {
            let is_owner = |process: &Process| process.log().contains(&format!(" pid={} ", life.pid));
            let at = servers.servers.iter().position(|(process, _)| process.as_ref().is_some_and(is_owner));
            let at = at.ok_or("no sidecar has started the application")?;
            let mut owner = servers.servers[at].0.take().ok_or("the owner does not run")?;
            match signal {
                None => servers.apply(Change::Move).await?,
                Some(_) if is_for_app => owner.kill_child()?,
                Some(signal) => owner.signal(signal),
            }
            servers.crashes += usize::from(is_for_app);
            owner.ended(PATIENCE).await;
            let epoch = life.epoch();
            life = servers
                .apps
                .call("work", PATIENCE, |it| it.epoch() > epoch && it.ran_until > it.began + 0.5)
                .await?;
            servers.apply(Change::Start(at)).await?;
        }
        println!("sidecar-singleton {}/{rounds}", round + 1);
    }
    Ok(late_work(&servers.apps.calls("work")).len())
}
