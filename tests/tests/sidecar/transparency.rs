//! A property test of three laws. Each random exchange runs directly, through its owner's sidecar, and through another.
//!
//! 1. **Transparent.** Both ends see the same on all three paths, except for the differences that the manual lists.
//! 2. **Honest.** A message that was cut never looks complete, and 503 means that the request had no effect.
//! 3. **Isolated.** The first law also holds beside clients that stall, idle, or overload one key.
//!
//! The sidecars are real processes, because many faults lie in the way a socket ends. The client and the applications
//! are tasks of this process. `SEED=N` repeats the exchanges of a run, and `METASRV_BIN_DIR` selects another version.

mod ends;
mod exchange;
mod laws;
mod manual;
mod wire;

use std::collections::BTreeMap;
use std::convert::identity;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::get;
use metasrv_tests::ports::free_port;
use metasrv_tests::secured::Secured;
use metasrv_tests::sidecar::crowd::{Crowd, Node};
use metasrv_tests::sidecar::{Apps, public_addr};
use metasrv_tests::wait::eventually;
use metasrv_tests::{metactl, skip};
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use self::ends::{Client, Outcome, Progress, Run, Runs};
use self::exchange::{Exchange, Framing, Generator, Protocol, Step, Timing, value};
use self::laws::{Case, Disturbance, Observed};
use self::manual::Manual;
use super::LONG;

/// Number of exchanges in progress, each on three paths.
const CONCURRENCY: usize = 32;

/// Number of exchanges that an event finds waiting.
const WAITING: usize = 60;

enum Metasrv {
    Plain(Cluster),
    Secured(Secured),
}

impl Metasrv {
    async fn run(&self, line: &str) {
        let run = match self {
            Metasrv::Plain(cluster) => metactl::on(cluster, line).await,
            Metasrv::Secured(site) => site.metactl("admin", line).await,
        };
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }
}

/// Resets a sidecar's connections from the other one.
fn lose_connections(node: &Node) {
    let ss = std::process::Command::new("ss")
        .args(["-HKt", "state", "established", "dst", &node.sidecar.addr])
        .output();
    ss.expect("install iproute2");
}

/// An exchange in progress on the three paths.
struct Trial(Vec<(Arc<Run>, JoinHandle<Outcome>)>);

impl Trial {
    async fn waits(&self) {
        for (run, _) in &self.0 {
            if let Timing::Waits(step) = run.exchange.timing {
                // The verdict reports an exchange that does not get there.
                let _ = timeout(LONG, run.reached(step)).await;
            }
        }
    }

    fn release(&self) {
        self.0.iter().for_each(|(run, _)| _ = run.is_released.send_replace(true));
    }
}

struct Site {
    /// The clients of the application, of the first sidecar, and of the second.
    clients: Vec<Arc<Client>>,
    nodes: Vec<Node>,
    metasrv: Metasrv,
    runs: Runs,
    manual: Manual,
    is_app_http2: bool,
    /// The number of each kind of violation, and its first case.
    violations: std::sync::Mutex<BTreeMap<String, (usize, String)>>,
    _applications: JoinSet<()>,
}

impl Site {
    /// Starts two sidecars. The first owns both regions.
    async fn start(is_app_http2: bool, has_tls: bool) -> Site {
        let (metasrv, mut apps) = if has_tls {
            let site = Secured::start(1, 0).await;
            let apps = Apps::new(site.directory(), &site.enrol_sidecars("app"));
            (Metasrv::Secured(site), apps)
        } else {
            let cluster = Cluster::steady().start().await;
            let apps = Apps::new(cluster.directory(), &format!("--metasrv {}", cluster.addrs().join(",")));
            (Metasrv::Plain(cluster), apps)
        };
        let (runs, mut _applications, mut nodes, mut addrs) =
            (Runs::default(), JoinSet::new(), Vec::new(), Vec::new());
        for _ in 0..2 {
            let (port, status, (addr, public)) =
                (free_port(), format!("127.0.0.1:{}", free_port()), public_addr());
            let http2 = if is_app_http2 { "--app-http2" } else { "" };
            let flags = format!(
                "--keyspace app --regions 2 --route /keys/{{key}} --key header:x-room --no-hooks --stateless --app-port {port} --http-addr {status} {public} {http2}"
            );
            let sidecar = apps.spawn_command(&flags, &["sleep", "3600"]);
            sidecar.process.wait_for_log("started the application").await;
            _applications.spawn(runs.clone().serve(TcpListener::bind(("127.0.0.1", port)).await.unwrap()));
            nodes.push(Node { sidecar: sidecar.joined().await, public: addr.clone(), status });
            addrs.extend(addrs.is_empty().then(|| format!("127.0.0.1:{port}")).into_iter().chain([addr]));
            metasrv.run("wait --for healthy --keyspace app --timeout 25s").await;
            metasrv.run("balance off").await;
        }
        let clients = addrs.iter().map(|addr| Arc::new(Client::new(addr))).collect();
        let (manual, violations) = (Manual::read(), Default::default());
        Site { clients, nodes, metasrv, runs, manual, is_app_http2, violations, _applications }
    }

    fn begin(&self, key: &str, exchange: Exchange, limit: Duration) -> Trial {
        let exchange = Arc::new(exchange);
        let begin = |client: &Arc<Client>| {
            let (client, run) = (Arc::clone(client), self.runs.add(key, &exchange));
            (Arc::clone(&run), tokio::spawn(async move { client.play(&run, limit).await }))
        };
        Trial(self.clients.iter().map(begin).collect())
    }

    /// Waits for the end of a trial, and records its violations. `disturbed` tells what may have ended each path.
    async fn judge(&self, trial: Trial, disturbed: [Option<Disturbance>; 3]) -> Vec<Observed> {
        let (exchange, mut paths, mut verdicts) =
            (Arc::clone(&trial.0[0].0.exchange), Vec::new(), Vec::new());
        for (run, client) in trial.0 {
            let (response, mut progress) = (client.await.unwrap(), run.progress.subscribe());
            let is_idle = |it: &Progress| matches!(it, Progress::NotCalled | Progress::Done);
            verdicts.push(match (&response, timeout(LONG, progress.wait_for(is_idle)).await.is_ok()) {
                (Err(_), _) => Err("the client waits for ever".to_owned()),
                (_, false) => Err("the application waits for ever".to_owned()),
                _ => Ok(()),
            });
            self.runs.remove(&run);
            // The request is stored before the handler is done.
            let deliveries =
                if *progress.borrow() == Progress::Done { run.deliveries.load(SeqCst) } else { 0 };
            let (target, request) = (run.target.clone(), run.request.lock().unwrap().clone());
            paths.push(Observed { target, deliveries, request, response: response.unwrap_or_else(identity) });
        }
        // A sidecar that hangs can delay the release of a direct exchange beyond its limit.
        let earlier = || self.violations.lock().unwrap().keys().cloned().collect::<Vec<_>>();
        assert_eq!(verdicts[0], Ok(()), "directly: {exchange:?} {:?}\nafter {:#?}", paths[0], earlier());
        for (path, verdict) in verdicts.into_iter().enumerate().skip(1) {
            let (manual, direct, proxied, disturbance) =
                (&self.manual, &paths[0], &paths[path], disturbed[path]);
            let case = Case {
                manual,
                exchange: &exchange,
                direct,
                proxied,
                disturbance,
                is_app_http2: self.is_app_http2,
            };
            if let Err(violation) = verdict.and_then(|()| case.judge()) {
                let kind = format!("{violation} (sidecar {path}, {:?}, {disturbance:?})", exchange.timing);
                let first = || (0, format!("{exchange:#?}\ndirect: {direct:#?}\nproxied: {proxied:#?}"));
                self.violations.lock().unwrap().entry(kind).or_insert_with(first).0 += 1;
            }
        }
        paths
    }

    /// Returns the region of a key.
    async fn region_of(&self, key: &str, generator: &mut Generator) -> String {
        let trial = self.begin(key, generator.exchange(Protocol::Http11, Timing::SlowReader), LONG);
        let paths = self.judge(trial, [None; 3]).await;
        value(&paths[1].request.headers, "metasrv-region").expect("the request is routed").to_owned()
    }

    /// Opens a quiet stream in each version of HTTP.
    async fn open_bystanders(&self, key: &str, generator: &mut Generator) -> Vec<Trial> {
        let mut trials = Vec::new();
        for protocol in [Protocol::Http11, Protocol::Http2, Protocol::Upgrade] {
            let mut exchanges =
                std::iter::repeat_with(|| generator.exchange(protocol, Timing::Waits(Step::Response)));
            let exchange =
                exchanges.find(|it| it.response.framing == Framing::Chunks || it.status == 101).unwrap();
            trials.push(self.begin(key, exchange, Duration::MAX));
        }
        join_all(trials.iter().map(Trial::waits)).await;
        trials
    }

    async fn finish(&self, trials: Vec<Trial>, disturbed: [Option<Disturbance>; 3]) {
        trials.iter().for_each(Trial::release);
        join_all(trials.into_iter().map(|trial| self.judge(trial, disturbed))).await;
    }

    async fn run_exchanges(&self, count: usize, generator: &mut Generator, app_drops: bool) {
        let exchanges = std::iter::repeat_with(|| {
            let (protocol, timing) = (generator.protocol(), generator.timing(app_drops));
            generator.exchange(protocol, timing)
        });
        let play = async |exchange| drop(self.judge(self.begin("a", exchange, LONG), [None; 3]).await);
        stream::iter(exchanges.take(count)).for_each_concurrent(CONCURRENCY, play).await;
    }

    /// Begins exchanges that wait at random steps.
    async fn begin_waiting(&self, generator: &mut Generator) -> Vec<Trial> {
        let begin = |_| {
            let (protocol, step) = (generator.protocol(), generator.step());
            self.begin("a", generator.exchange(protocol, Timing::Waits(step)), 2 * LONG)
        };
        let trials: Vec<Trial> = (0..WAITING).map(begin).collect();
        join_all(trials.iter().map(Trial::waits)).await;
        trials
    }

    /// Runs exchanges beside clients that hold half of the memory for bodies, and the slots that one key can get.
    async fn run_beside_crowd(&self, count: usize, generator: &mut Generator) {
        let idle: Vec<_> = self.nodes.iter().map(|node| Crowd::Idles.gather(&node.public, 300)).collect();
        let kinds = [
            (Timing::StopsReading, 15),
            (Timing::Waits(Step::Request), 15),
            (Timing::Waits(Step::Head), 400),
        ];
        let mut trials = Vec::new();
        generator.is_greedy = true;
        for timing in kinds.into_iter().flat_map(|(timing, count)| std::iter::repeat_n(timing, count)) {
            let protocol =
                if timing == Timing::Waits(Step::Head) { Protocol::Http11 } else { generator.protocol() };
            trials.push(self.begin("busy", generator.exchange(protocol, timing), 4 * LONG));
        }
        generator.is_greedy = false;
        eventually(LONG, "the owner refuses the crowd's excess", async || {
            let refusals = self.nodes[0].metric(r#"refusals_total{limit="requests"}"#).await;
            (refusals > 0).then_some(()).ok_or("no refusal".to_owned())
        })
        .await;
        self.run_exchanges(count, generator, false).await;
        drop(idle);
        self.finish(trials, [Some(Disturbance::Crowd); 3]).await;
    }

    /// Pauses the owner, while clients call it and give up.
    async fn stall(&self, generator: &mut Generator) {
        let (mut trials, owner) = (self.begin_waiting(generator).await, &self.nodes[0].sidecar.process);
        owner.signal(Signal::STOP);
        let protocol = if self.is_app_http2 { Protocol::Grpc } else { Protocol::Http11 };
        for timing in [Timing::ClientLeaves(Step::Request), Timing::Plain].repeat(WAITING) {
            trials.push(self.begin("a", generator.exchange(protocol, timing), LONG));
        }
        sleep(Duration::from_millis(600)).await;
        owner.signal(Signal::CONT);
        self.finish(trials, [None; 3]).await;
    }

    async fn migrate(&self, region: &str, to: usize, generator: &mut Generator) {
        let trials = self.begin_waiting(generator).await;
        self.metasrv.run(&format!("region migrate {region} --to {} --wait", self.nodes[to].sidecar.id)).await;
        self.finish(trials, [Some(Disturbance::Move); 3]).await;
    }

    async fn lose_connections(&self, generator: &mut Generator) {
        let trials = self.begin_waiting(generator).await;
        lose_connections(&self.nodes[0]);
        self.finish(trials, [None, None, Some(Disturbance::LostConnection)]).await;
    }

    /// Checks that the sidecars have released everything. They began with these numbers of descriptors.
    async fn check_released(&mut self, descriptors: Vec<usize>) {
        self.clients.clear();
        self.nodes.iter().for_each(lose_connections);
        for (node, before) in self.nodes.iter().zip(descriptors) {
            eventually(LONG, "the sidecar holds nothing", async || {
                let metrics = get(&node.status, "/metrics").await?.body;
                let is_idle = ["requests", "streams", "buffered_bytes"]
                    .iter()
                    .all(|it| metrics.contains(&format!("\ndatanode_shard_{it} 0\n")));
                match node.descriptors() {
                    _ if !is_idle => Err(metrics),
                    open if open > before => Err(format!("{open} descriptors are open, instead of {before}")),
                    _ => Ok(()),
                }
            })
            .await;
            let mib = node.sidecar.process.anonymous_bytes() >> 20;
            assert!(mib < 200, "the sidecar still uses {mib} MiB");
        }
    }
}

/// Runs `rounds` rounds of `count` exchanges each, and the events between them.
async fn laws_hold(is_app_http2: bool, has_tls: bool, seed: u64, rounds: usize, count: usize) {
    if skip::unless(rustix::process::geteuid().is_root().then_some(()).ok_or("`ss -K` needs root".to_owned()))
    {
        return;
    }
    let seed = std::env::var("SEED").map_or(seed, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut site = Site::start(is_app_http2, has_tls).await;
    let generator = &mut Generator::new(seed, is_app_http2, &site.manual);
    let (region, mut other) = (site.region_of("a", generator).await, "b".to_owned());
    while site.region_of(&other, generator).await == region {
        other.push('b');
    }
    let descriptors = site.nodes.iter().map(Node::descriptors).collect();
    for round in 0..rounds {
        let bystanders = site.open_bystanders(&other, generator).await;
        site.run_exchanges(count / 2, generator, false).await;
        site.stall(generator).await;
        site.run_beside_crowd(200, generator).await;
        for to in [1, 0] {
            site.migrate(&region, to, generator).await;
        }
        site.run_exchanges(count / 2, generator, round + 1 == rounds).await;
        site.finish(bystanders, [None; 3]).await;
        site.lose_connections(generator).await;
        site.run_exchanges(WAITING, generator, false).await;
    }
    let violations = std::mem::take(&mut *site.violations.lock().unwrap());
    violations.iter().for_each(|(kind, (_, first))| println!("{kind}: {first}\n"));
    let counts: Vec<_> =
        violations.iter().map(|(kind, (count, _))| format!("{count} times: {kind}")).collect();
    assert!(counts.is_empty(), "with SEED={seed}:\n{}", counts.join("\n"));
    site.check_released(descriptors).await;
    // Only an application that speaks HTTP/1 causes every difference.
    assert!(is_app_http2 || site.manual.unused().is_empty(), "never seen: {:?}", site.manual.unused());
}

#[tokio::test(flavor = "multi_thread")]
async fn with_an_http1_application() {
    laws_hold(false, false, 1, 1, 1_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_an_http2_application_and_tls() {
    laws_hold(true, true, 2, 1, 1_000).await;
}

/// 50,000 exchanges with new seeds, in the deep suite `system`.
mod soak {
    async fn laws_hold(is_app_http2: bool, has_tls: bool) {
        super::laws_hold(is_app_http2, has_tls, rand::random::<u32>().into(), 2, 6_250).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_an_http1_application() {
        laws_hold(false, false).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_an_http1_application_and_tls() {
        laws_hold(false, true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_an_http2_application() {
        laws_hold(true, false).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_an_http2_application_and_tls() {
        laws_hold(true, true).await;
    }
}
