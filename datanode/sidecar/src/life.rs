//! [`run`]: starts the application, joins the cluster, and ends both together.

use std::cell::{Cell, RefCell};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use datanode::internal::{
    Callers, FINAL_CERTIFY_TIMEOUT, Forwarder, Relay, StopSignals, describe_sidecar, exit_certificate,
    index_ranges, serve_port, shutdown_with,
};
use datanode::shard::KeyspaceKind;
use datanode::shard::http::Listener;
use datanode::{HeartbeatTask, HeartbeatTaskOptions, Incarnation, TaskEnd, new_incarnation};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use metasrv_proto::admin::CertifyCrashRequest;
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::admission::Admission;
use crate::app::App;
use crate::budget::Room;
use crate::child::Child;
use crate::descriptors::Descriptors;
use crate::hooks::Hook;
use crate::owner::End;
use crate::proxy::{Port, Proxy};
use crate::regions::{Host, RunningCall, Server};
use crate::{Config, Rule, keyspace, status};

/// Exit code after a failure that has no code of the application.
const EXIT_FAILURE: u8 = 1;

/// Exit code after a newer process has taken the node id, as for `datanode run`.
const EXIT_SUPERSEDED: u8 = 3;

/// Time for which a stopping sidecar keeps its port open, so that the others learn the new routes.
const LINGER: Duration = Duration::from_millis(250);

/// The part of a shutdown that is kept for the application, up to half of the time limit.
const APP_STOP_TIME: Duration = Duration::from_secs(2);

/// Duration of the hook `close` from which a shutdown stops moving one region at a time.
const SLOW_CLOSE: Duration = Duration::from_millis(250);

/// Time limit for reporting an application that has failed before its first response.
const START_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

const JOIN_POLL: Duration = Duration::from_millis(10);

/// Maximum number of running calls that the final error names.
const MAX_NAMED_CALLS: usize = 4;

/// The end of a sidecar.
#[derive(Debug)]
#[non_exhaustive]
pub struct Exit {
    /// The exit code for the process.
    pub code: u8,
    /// The cause, unless the sidecar was asked to stop.
    pub why: Option<String>,
}

impl From<String> for Exit {
    fn from(why: String) -> Exit {
        Exit { code: EXIT_FAILURE, why: Some(why) }
    }
}

/// The ports on which a sidecar listens.
pub struct Ports {
    /// The port for other sidecars and for clients.
    pub advertised: Listener,
    /// Opens the port for clients only. While it is closed, a load balancer tries another sidecar.
    pub public: Option<BoxFuture<'static, Result<TcpListener, String>>>,
    /// The port for `/ready` and `/metrics`.
    pub status: Option<TcpListener>,
}

/// Runs a sidecar until its application exits, or until SIGTERM, SIGINT, SIGQUIT or SIGHUP.
///
/// `command` must call [`run_watchdog`](crate::run_watchdog). Use a single-threaded runtime.
pub async fn run(config: Config, command: Command, ports: Ports) -> Exit {
    let mut signals = match StopSignals::install() {
        Ok(signals) => signals,
        Err(error) => return format!("cannot install a signal handler: {error}").into(),
    };
    let sidecar = match Sidecar::start(config, command, ports).await {
        Ok(sidecar) => sidecar,
        Err(why) => return why.into(),
    };
    let exit = tokio::select! {
        biased;
        exit = sidecar.crashed() => Some(exit),
        _ = signals.recv() => None,
        exit = sidecar.serve() => Some(exit),
    };
    let exit = match exit {
        Some(exit) => exit,
        None => tokio::select! {
            exit = sidecar.shut_down() => exit,
            _ = signals.recv() => "a second signal ended the shutdown".to_owned().into(),
        },
    };
    sidecar.finish(&exit).await;
    exit
}

struct Sidecar {
    host: Arc<Host>,
    heartbeats: HeartbeatTask,
    incarnation: Incarnation,
    forwarder: Arc<Forwarder>,
    /// The servers of the ports for clients and other sidecars.
    servers: RefCell<Vec<JoinHandle<()>>>,
    public: Cell<Option<OpenPort>>,
    /// Set once the heartbeats have started.
    has_started: Cell<bool>,
    /// Set once the sidecar stops for a reason other than a failure.
    is_stopping: Cell<bool>,
}

/// Opens a port, and returns its server.
type OpenPort = BoxFuture<'static, Result<JoinHandle<()>, String>>;

async fn listen_on_loopback(port: u16) -> Result<(TcpListener, SocketAddr), String> {
    let bound =
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.and_then(|it| Ok((it.local_addr()?, it)));
    bound
        .map(|(addr, listener)| (listener, addr))
        .map_err(|error| format!("cannot use 127.0.0.1:{port}: {error}"))
}

impl Sidecar {
    async fn start(
        config: Config,
        mut command: Command,
        Ports { advertised, public, status }: Ports,
    ) -> Result<Sidecar, String> {
        let (own, own_addr) = listen_on_loopback(0).await?;
        // Binding shows that no other program would get the calls. The application binds the port again.
        let (_, app_addr) = listen_on_loopback(config.app_port.unwrap_or(0))
            .await
            .map_err(|why| format!("{why}. Stop the process that uses the port, or change --app-port"))?;
        let descriptors = Descriptors::raise();
        let app = App::new(app_addr, config.has_http2, descriptors.allowance())?;
        command.env("PORT", app_addr.port().to_string()).env("METASRV_SIDECAR", format!("http://{own_addr}"));
        command.env("METASRV_HOOK_TOKEN", &app.hook_token);
        let child = Child::new(command, config.has(Rule::AppEndsWithSidecar));
        let child = child.map_err(|error| format!("cannot supervise the application: {error}"))?;
        let host = Arc::new(Host::new(config, app, child));
        if !host.config.runs_while_owner {
            host.start_app(&[])?;
        }

        let (config, incarnation) = (&host.config, new_incarnation());
        // Without the port for `/ready`, no rollout waits for the result of a trial.
        let server = Server { host: Arc::clone(&host), needs_trial: config.has_work && status.is_some() };
        let mut options = HeartbeatTaskOptions::new(config.client.clone(), &config.addr, Arc::new(server));
        (options.info, options.incarnation) = (config.info.clone(), Some(incarnation));
        options.info.port_has_tls = advertised.has_tls();
        options.handlers.push(Arc::clone(&host) as _);
        let heartbeats = HeartbeatTask::try_new(options.with_keyspaces([&config.keyspace]))
            .map_err(|it| it.to_string())?;
        index_ranges(heartbeats.keeper());
        host.keeper.get_or_init(|| Arc::downgrade(heartbeats.keeper()));
        describe_sidecar(heartbeats.keeper(), config.key_rules(), Vec::new());
        if config.has_work {
            tokio::spawn(Arc::clone(&host).keep_idle_deadline());
        }

        let find_kind = Box::new(|| std::future::ready(Some(KeyspaceKind::Hash)).boxed());
        let metrics = Arc::clone(&host.metrics);
        let forwarder = Arc::new(Forwarder::new(
            config.client.clone(),
            &config.keyspace,
            config.call_timeout,
            metrics,
            find_kind,
        ));
        if config.routes_requests() {
            tokio::spawn(Arc::clone(&forwarder).prefetch_routes());
        }
        let Descriptors { connections, public_connections, status_connections, highest, .. } = descriptors;
        let admission = Admission::new(descriptors, Arc::clone(&forwarder));
        let room = Room::new(&admission.budget, connections, public_connections, highest);
        let relay = Relay::new(Arc::clone(&forwarder), descriptors.allowance());
        let proxy = Arc::new(Proxy::new(Arc::clone(&host), relay, admission));
        if let Some(port) = status {
            tokio::spawn(status::serve(port, status_connections, Arc::clone(&proxy), Arc::clone(&room)));
        }
        let open = move |listener, port| {
            let callers = if port == Port::Public { Callers::Public } else { Callers::Sidecars };
            let proxy = Arc::clone(&proxy);
            let respond = move |request| Arc::clone(&proxy).respond(request, port);
            tokio::spawn(serve_port(listener, callers, Some(room.clone()), respond))
        };
        open(Listener::plain(own), Port::App);
        let advertised = advertised.with_keyspace(config.client.config().cluster_id, &config.keyspace);
        let servers = vec![open(advertised, Port::Advertised)].into();
        let public = public
            .map(|listen| async move { Ok(open(Listener::plain(listen.await?), Port::Public)) }.boxed());
        let (public, has_started, is_stopping) = (public.into(), false.into(), false.into());
        Ok(Sidecar { host, heartbeats, incarnation, forwarder, servers, public, has_started, is_stopping })
    }

    fn close_ports(&self) {
        self.servers.borrow().iter().for_each(JoinHandle::abort);
    }

    /// Joins the cluster once the application responds. Returns after a failure of the sidecar's own, or when
    /// the application has ended with its region.
    async fn serve(&self) -> Exit {
        let config = &self.host.config;
        if !config.runs_while_owner
            && let Err(why) = self.host.first_response().await
        {
            return format!("the application {why}").into();
        }
        match OptionFuture::from(self.public.take()).await.transpose() {
            Ok(server) => self.servers.borrow_mut().extend(server),
            Err(why) => return why.into(),
        }
        self.has_started.set(true);
        self.heartbeats.start();
        let join = async {
            while self.heartbeats.responses() == 0 {
                sleep(JOIN_POLL).await;
            }
            tracing::info!(
                node_id = self.heartbeats.node_id(),
                addr = config.addr,
                "the sidecar has joined the cluster"
            );
            keyspace::maintain(&self.host, self.heartbeats.keeper()).await;
        };
        let end = tokio::select! {
            end = self.heartbeats.ended() => end,
            () = self.ended(End::HandedOver) => {
                self.shut_down().await;
                let why = "the application was stopped, because its region has left. Restart the sidecar as a spare";
                return Exit { code: exit_code(self.host.child.exited().await), why: Some(why.to_owned()) };
            }
            ((), end) = async { tokio::join!(join, self.kill_if_hung()) } => end,
        };
        match end {
            TaskEnd::Superseded(why) => {
                self.is_stopping.set(true);
                let why = Some(format!("superseded by a newer process with the same --node-id: {why}"));
                Exit { code: EXIT_SUPERSEDED, why }
            }
            TaskEnd::Failed(why) => why.into(),
            _ => "the heartbeats have stopped".to_owned().into(),
        }
    }

    /// Kills the application once it stops responding. Never returns.
    async fn kill_if_hung<T>(&self) -> T {
        let Host { config, child, .. } = &*self.host;
        let mut is_ending = self.host.is_ending.subscribe();
        tokio::select! {
            biased;
            // A server closes its port before it finishes its work.
            _ = is_ending.wait_for(|is_ending| *is_ending) => {}
            () = self.host.hangs(), if config.has(Rule::HungAppIsKilled) => {
                let (is_paused, Config { hang_timeout, call_timeout, .. }) = (child.is_paused(), config);
                if !is_paused {
                    self.host.blame_oldest_call();
                }
                child.kill(match config.may_compute && !is_paused {
                    true => format!("it did not respond for {:?} (--call-timeout and --hang-timeout)", *call_timeout + *hang_timeout),
                    false => format!("it did not respond for {hang_timeout:?} (--hang-timeout)"),
                });
            }
        }
        std::future::pending().await
    }

    /// Resolves when the application has exited without being asked to.
    async fn crashed(&self) -> Exit {
        if self.host.config.runs_while_owner {
            self.ended(End::Died).await;
            if !self.host.child.has_started() {
                return "the application could not be started".to_owned().into();
            }
        }
        self.describe_crash(self.host.child.exited().await)
    }

    /// Resolves when an application that runs while its sidecar owns a region has ended in this way.
    async fn ended(&self, end: End) {
        // The host keeps the sender.
        let _ = self.host.end.subscribe().wait_for(|it| *it == Some(end)).await;
    }

    /// Resolves with the reason once a shutdown should close all regions together. metasrv moves one at a time.
    async fn must_hurry(&self, until: Instant) -> String {
        let is_slow = |call: &RunningCall| call.hook == Hook::Close && call.began.elapsed() >= SLOW_CLOSE;
        while Instant::now() < until {
            if self.host.running_calls().iter().any(is_slow) {
                return "the hook close is slow, so the others were closed together".to_owned();
            }
            sleep(JOIN_POLL).await;
        }
        "the shutdown timeout expired".to_owned()
    }

    /// Moves the regions away, finishes the requests in progress, and then stops the application. With `--while-owner`, the
    /// application stops first.
    async fn shut_down(&self) -> Exit {
        let Host { config, child, .. } = &*self.host;
        let (began, reserve) = (Instant::now(), APP_STOP_TIME.min(config.shutdown_timeout / 2));
        tracing::info!(
            "shutting down: moving the regions to other sidecars; send a second signal to exit immediately"
        );
        self.forwarder.begin_stop();
        self.is_stopping.set(true);
        let mut deadline = began + config.shutdown_timeout;
        if config.stops_program_first() {
            self.host.is_ending.send_replace(true);
            tokio::select! {
                biased;
                exit = self.crashed() => return exit,
                () = self.host.close_all() => {}
            }
            deadline = deadline.max(Instant::now() + 2 * reserve);
        }
        if self.has_started.get() && config.has(Rule::RegionsLeaveFirst) {
            let leave = async {
                let until = deadline - reserve / 2;
                let (limit, hurry) = (until - Instant::now(), self.must_hurry(until - reserve));
                let close =
                    OptionFuture::from(config.has(Rule::CloseIsBeforeReport).then(|| self.host.close_all()));
                if let Err(error) = shutdown_with(&self.heartbeats, limit, hurry, close.map(drop)).await {
                    tracing::warn!(%error, "the remaining regions fail over, as soon as another sidecar runs");
                }
                let finish = async {
                    self.host.close_all().await;
                    sleep(LINGER).await;
                    self.close_ports();
                    self.forwarder.drain().await;
                };
                let _ = timeout_at(until, finish).await;
            };
            tokio::select! {
                biased;
                exit = self.crashed() => return exit,
                () = leave => {}
                () = self.kill_if_hung() => {}
            }
        }
        self.host.is_ending.send_replace(true);
        child.terminate(deadline - Instant::now()).await;
        match child.kill_all().await {
            Some(status) if status.signal() == Some(Signal::TERM.as_raw()) => Exit { code: 0, why: None },
            status => Exit { code: status.map_or(EXIT_FAILURE, exit_code), why: None },
        }
    }

    fn describe_crash(&self, status: ExitStatus) -> Exit {
        let how = match status.signal() {
            Some(signal) => format!("died of signal {signal}"),
            None => format!("exited with code {}", exit_code(status)),
        };
        let calls = self.host.running_calls();
        let named = calls
            .iter()
            .take(MAX_NAMED_CALLS)
            .map(|call| format!("{} for region {}", call.hook, call.region));
        let why = match self.host.child.kill_reason() {
            Some(why) => format!("the application was killed, because {why}"),
            None if !self.has_started.get() => {
                let addr = self.host.app.addr;
                let why = format!(
                    "the application {how} before it served HTTP on {addr}. It must keep running in the foreground"
                );
                return Exit { code: exit_code(status).max(EXIT_FAILURE), why: Some(why) };
            }
            None if calls.is_empty() => format!("the application {how}"),
            None => format!("the application {how} during {}", named.collect::<Vec<_>>().join(", ")),
        };
        Exit { code: exit_code(status), why: Some(why) }
    }

    /// Kills what is left of the application, and reports its exit so that no failover waits for a lease.
    async fn finish(&self, exit: &Exit) {
        let Host { config, child, .. } = &*self.host;
        let calls = self.host.running_calls();
        self.heartbeats.stop();
        self.forwarder.begin_stop();
        let Some(status) = child.kill_all().await else {
            return tracing::warn!(
                "a process of the application is still running, so the regions fail over when their leases expire"
            );
        };
        let has_failed = !self.is_stopping.get() && exit.why.is_some();
        if (self.has_started.get() || has_failed) && config.has(Rule::ExitIsCertified) {
            let report = CertifyCrashRequest {
                end: Some(exit_certificate(&config.client, self.incarnation, status)),
                suspect_region_ids: self.host.suspects(&calls, status),
                why: exit.why.clone().filter(|_| has_failed).unwrap_or_default(),
                age_ms: u64::try_from(child.age().as_millis()).unwrap_or(u64::MAX),
                keyspace: config.keyspace.clone(),
            };
            // Before the first heartbeat, no region waits for the report.
            let limit = if self.has_started.get() { FINAL_CERTIFY_TIMEOUT } else { START_REPORT_TIMEOUT };
            if let Err(error) = config.client.certify_crash(&report, limit).await
                && self.has_started.get()
            {
                tracing::warn!(%error, "could not report the exit to metasrv; any regions fail over when their leases expire");
            }
        }
        // Requests in progress can still be forwarded to the next owners.
        self.close_ports();
        let _ = timeout(config.shutdown_timeout, self.forwarder.drain()).await;
    }
}

/// Returns the code that a shell would report.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_FAILURE)
}
