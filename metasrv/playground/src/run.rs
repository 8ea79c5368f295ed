//! The playground's main loop: starts the cluster, monitors it, handles control requests and shuts it down.
//!
//! The loop runs on the main thread and ticks every 100 ms. Slower work either runs in a background task
//! (`watch.rs`, `control.rs`, the creation of regions) or has a timeout of a few seconds.

use std::path::PathBuf;
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_console as console;
use metasrv_core::time::{BootTime, Clock as _};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch as watching};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::certificates::Certificates;
use super::child::{Child, ChildChange, ChildKind};
use super::chronicle::{Chronicle, format_seconds};
use super::cluster::{Cluster, ETCD_INSTALL_HINT, PlaygroundSize, Programs, RequestedStore};
use super::control::{Answer, PendingControlRequest, Request};
use super::output::Output;
use super::page::ConsoleSection;
use super::registry::{DataRetention, PlaygroundHome, Registry};
use super::screen::{Hints, Snapshot};
use super::start::{StartupStep, StartupTarget};
use super::tour::Tour;
use super::watch::Observation;
use super::writer::WriterStats;
use super::{control, screen, watch, writer};

/// Interval at which the main loop polls the child processes.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which startup is considered to have failed. A busy machine needs about ten seconds.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Capacity of the queues of control requests and of tour messages. Each client waits for its response, so a
/// short queue is enough.
const QUEUE_CAPACITY: usize = 4;
/// Maximum number of events shown on the screen.
const MAX_SHOWN_EVENTS: usize = 12;

/// Configuration of one playground run.
pub struct Options {
    /// Numbers of replicas and datanodes.
    pub size: PlaygroundSize,
    /// Number of regions to create.
    pub regions: u32,
    /// The metadata store that the replicas use.
    pub store: RequestedStore,
    /// Whether every connection uses mutual TLS.
    pub tls: bool,
    /// How long to run after startup has finished. `None` runs until a signal arrives.
    pub limit: Option<Duration>,
    /// Whether to run the tour and then exit.
    pub tour: bool,
    /// Whether logs and data are kept after exit.
    pub data: DataRetention,
    /// The directory in which playgrounds register. `None` selects the user's default directory.
    pub dir: Option<PathBuf>,
}

/// Reason why a playground stopped without an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlaygroundExit {
    /// The time limit set by `--for` has passed.
    TimeLimit,
    /// The tour has finished.
    TourFinished,
    /// The signal with this name was received.
    Signal(&'static str),
    /// The reader of stdout closed the pipe.
    OutputClosed,
}

/// Runs a playground until it stops.
///
/// # Errors
/// Returns a message that describes the failure, or how many regions were not writable.
pub async fn run(options: Options) -> Result<(), String> {
    // Install the signal handlers before starting any child, so that SIGINT, SIGTERM and SIGHUP lead to an
    // orderly shutdown.
    let mut signals = Signals::new()?;
    let programs = Programs::find(&options.store)?;
    let size = match programs.etcd {
        Some(_) => options.size,
        None => PlaygroundSize { replicas: 1, ..options.size },
    };
    let mut home = Registry::new(options.dir.as_deref())?.register(options.data).await?;
    let result = run_cluster(&options, &programs, size, &mut home, &mut signals).await;
    let data = home.data.clone();
    let left = home.deregister().await;
    if options.data == DataRetention::Kept {
        println!("Logs and data are kept in {}", data.display());
    }
    result.and(left)
}

async fn run_cluster(
    options: &Options,
    programs: &Programs,
    size: PlaygroundSize,
    home: &mut PlaygroundHome,
    signals: &mut Signals,
) -> Result<(), String> {
    let certificates = match options.tls {
        true => Some(Certificates::generate(&home.data, size.datanodes)?),
        false => None,
    };
    let cluster = Cluster::plan(programs, size, &home.data, certificates.as_ref())?;
    let client = watch::client(cluster.metasrv_addrs(), certificates.as_ref())?;
    let (seen_sender, seen) = watching::channel(Observation::default());
    let (asked_sender, asked) = mpsc::channel(QUEUE_CAPACITY);
    let mut tasks = JoinSet::new();
    tasks.spawn(watch::watch(
        client.admin(),
        cluster.children_of_kind(ChildKind::Etcd).map(Child::addr).next(),
        seen_sender,
    ));
    if let Some(listener) = home.listener.take() {
        tasks.spawn(control::serve(listener, asked_sender.clone()));
    }
    let (page, replicas) = (
        ConsoleSection::default(),
        console::Replicas::new(cluster.metasrv_addrs(), client.config().tls.clone()),
    );
    let buttons = Some(page.console_handle(asked_sender.clone()));
    let (link, serving) = console::bind_loopback(replicas, "playground".to_owned(), buttons).await?;
    tasks.spawn(serving);
    let datanodes = usize::from(size.datanodes);
    let (tally, (tell, told)) = (watching::Sender::default(), mpsc::channel(QUEUE_CAPACITY));
    let tour = Tour {
        client: client.clone(),
        playground: asked_sender,
        observations: seen.clone(),
        tally: tally.clone(),
        messages: tell,
    };
    let mut playground = Playground {
        cluster,
        chronicle: Chronicle::new(u64::from(options.regions), datanodes),
        goal: StartupTarget { datanodes, regions: options.regions, client },
        tally,
        tour_messages: told,
        is_tour: options.tour,
        step: StartupStep::Etcd,
        observation: Observation::default(),
        output: Output::new(options.tour),
        hints: Hints::new(options.dir.as_deref()),
        page,
        link,
        limit: options.limit,
        began: SystemClock.now(),
    };
    if programs.etcd.is_none() && options.store != RequestedStore::Embedded {
        playground.output.print_line(&format!(
            "There is no etcd in PATH: going on with one replica on a store of its own. {ETCD_INSTALL_HINT}."
        ));
    }
    let ended = playground.run_loop(seen, asked, tour, signals).await;
    playground.shut_down(signals).await;
    // Close the control socket only after all children have exited. Otherwise another process could treat
    // this playground's directory as stale and remove it.
    tasks.shutdown().await;
    playground.print_summary(ended).await
}

struct Playground {
    cluster: Cluster,
    chronicle: Chronicle,
    goal: StartupTarget,
    tally: watching::Sender<WriterStats>,
    /// Progress messages from the tour.
    tour_messages: mpsc::Receiver<String>,
    is_tour: bool,
    step: StartupStep,
    /// The latest observation of the cluster.
    observation: Observation,
    output: Output,
    hints: Hints,
    page: ConsoleSection,
    /// URL of the web console.
    link: String,
    limit: Option<Duration>,
    began: BootTime,
}

impl Playground {
    async fn run_loop(
        &mut self,
        mut seen: watching::Receiver<Observation>,
        mut asked: mpsc::Receiver<PendingControlRequest>,
        tour: Tour,
        signals: &mut Signals,
    ) -> Result<PlaygroundExit, String> {
        self.output.update_height();
        self.cluster.start(ChildKind::Etcd)?;
        let mut turns = tokio::time::interval(TICK_INTERVAL);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let regions = usize::try_from(self.goal.regions).unwrap_or(usize::MAX);
        let mut writer = Some(writer::write(self.goal.client.clone(), regions, self.tally.clone()));
        let (mut writing, mut touring) = (JoinSet::new(), std::pin::pin!(tour.run()));
        loop {
            tokio::select! {
                            biased;
                            heard = signals.next() => match heard {
                                SignalEvent::Shutdown(name) => return Ok(PlaygroundExit::Signal(name)),
                                SignalEvent::Resize => self.output.update_height(),
                            },
                            Some(PendingControlRequest { request, answer }) = asked.recv() => {
                                let done = self.handle_request(request).await.unwrap_or_else(Answer::Refused);
                                // The requester may have disconnected.
                                let _ = answer.send(done);
                            }
            Some(line) = self.tour_messages.recv() => self.chronicle.record(self.elapsed(), line),
            toured = &mut touring, if self.is_tour && writer.is_none() => return toured.map(|()| PlaygroundExit::TourFinished),
                            _ = turns.tick() => {}
                        }
            if let Some(writer) = writer.take_if(|_| self.chronicle.was_writable()) {
                writing.spawn(writer);
            }
            // Tick after every branch of the `select!`, so that the effect of a request shows immediately.
            let latest = seen.borrow_and_update().clone();
            if let Some(end) = self.tick(latest).await? {
                return Ok(end);
            }
        }
    }

    /// Runs one iteration of the main loop: polls the processes, advances startup and updates the display.
    /// Returns a reason if the playground should stop.
    async fn tick(&mut self, latest: Observation) -> Result<Option<PlaygroundExit>, String> {
        let at = self.elapsed();
        for (name, change) in self.cluster.poll_children() {
            let ended = matches!(change, ChildChange::Ended { .. });
            let text = screen::describe_change(&name, &change);
            self.chronicle.record(at, text.clone());
            if ended && !self.step.is_running() {
                return Err(format!("the start failed: {text}"));
            }
        }
        let is_new = latest.rounds > self.observation.rounds;
        self.observation = latest;
        if let Some(text) = self.step.advance(at, &self.observation, &mut self.cluster, &self.goal).await? {
            self.chronicle.record(at, text);
        }
        // Observe after advancing startup, so that the log lists a step before its effects.
        if is_new {
            self.chronicle.observe(at, &self.observation);
        }
        let fresh = self.chronicle.take_fresh();
        let snapshot = self.snapshot(at);
        self.output.show(&snapshot, &fresh);
        self.page.publish(
            &snapshot,
            &screen::listing(&self.cluster, &self.observation),
            &self.hints.command("{}"),
        );
        match (&self.step, self.limit) {
            _ if self.output.is_broken() => Ok(Some(PlaygroundExit::OutputClosed)),
            (StartupStep::Running(since), Some(limit)) if at.saturating_sub(*since) >= limit => {
                Ok(Some(PlaygroundExit::TimeLimit))
            }
            (StartupStep::Running(_), _) => Ok(None),
            (step, _) if at >= START_TIMEOUT => Err(format!(
                "the start did not succeed within {START_TIMEOUT:?}; it stands at: {}; --keep keeps the logs",
                step.name()
            )),
            _ => Ok(None),
        }
    }

    /// Carries out a control request.
    async fn handle_request(&mut self, request: Request) -> Result<Answer, String> {
        let at = self.elapsed();
        let (name, told, answer) = match request {
            Request::List => return Ok(Answer::List(screen::listing(&self.cluster, &self.observation))),
            Request::Kill { name } => {
                let name = self.resolve(name)?;
                self.cluster.child(&name)?.kill().await?;
                let answer = format!(
                    "{name} is killed, and stays dead until: {}",
                    self.hints.command(&format!("start {name}"))
                );
                (name, "was killed", answer)
            }
            Request::Start { name } => {
                let name = self.resolve(name)?;
                self.cluster.start_one(&name)?;
                let answer = format!("{name} is started");
                (name, "was started again", answer)
            }
            Request::Pause { name } => {
                let name = self.resolve(name)?;
                self.cluster.child(&name)?.pause().await?;
                let answer =
                    format!("{name} is paused until: {}", self.hints.command(&format!("resume {name}")));
                (name, "was paused", answer)
            }
            Request::Resume { name } => {
                let name = self.resolve(name)?;
                self.cluster.child(&name)?.resume().await?;
                let answer = format!("{name} goes on");
                (name, "goes on after it was paused", answer)
            }
        };
        self.page.record_fault(at, format!("{name} {told}"));
        let leads = self.observation.leader.as_ref().is_some_and(|leader| leader.name == name);
        let who = if leads { format!("{name}, the leader,") } else { name };
        self.chronicle.record(at, format!("{who} {told}"));
        Ok(Answer::Done(answer))
    }

    /// Resolves the aliases `leader` and `etcd` to process names.
    fn resolve(&self, name: String) -> Result<String, String> {
        match name.as_str() {
            "leader" => {
                let leader = self.observation.leader.as_ref().ok_or("nobody leads at the moment")?;
                Ok(leader.name.clone())
            }
            "etcd" => Ok("e1".to_owned()),
            _ => Ok(name),
        }
    }

    fn snapshot(&self, at: Duration) -> Snapshot {
        let nodes = self.observation.current_nodes().unwrap_or_default();
        Snapshot {
            elapsed: at,
            console: format!("console {}", self.link),
            doing: self.step.name().to_owned(),
            leader: self.observation.leader.as_ref().map(|leader| (leader.name.clone(), leader.term)),
            heartbeats: self.chronicle.heartbeats_per_second(),
            regions: self.observation.leader.as_ref().map(|leader| (leader.writable, leader.regions)),
            writes: *self.tally.borrow(),
            replicas_up: self.cluster.count_up(ChildKind::Metasrv),
            datanodes_connected: (nodes.iter().filter(|node| node.connected).count(), self.goal.datanodes),
            rows: screen::rows(&self.cluster, &self.observation),
            events: self.chronicle.last(MAX_SHOWN_EVENTS).cloned().collect(),
            hints: self.hints.on_screen(),
        }
    }

    /// Shuts down all processes gracefully. A second signal kills them immediately.
    async fn shut_down(&mut self, signals: &mut Signals) {
        let last =
            if self.cluster.children_of_kind(ChildKind::Etcd).count() > 0 { ", then etcd" } else { "" };
        self.output.print_line(&format!("Ending datanodes, then metasrv{last}; Ctrl-C again kills them."));
        let told = tokio::select! {
            biased;
            _ = signals.wait_for_shutdown() => None,
            late = self.cluster.shut_down() => Some(late),
        };
        match told {
            None => {
                self.cluster.kill().await;
                self.output.print_line("Killed them all.");
            }
            Some(late) if !late.is_empty() => {
                self.output
                    .print_line(&format!("{} did not end in time and had to be killed.", late.join(", ")));
            }
            Some(_) => {}
        }
    }

    /// Prints the final summary and returns whether the run succeeded.
    async fn print_summary(&mut self, ended: Result<PlaygroundExit, String>) -> Result<(), String> {
        let verdict = self.check_outcome(&ended);
        let why = match &ended {
            Ok(PlaygroundExit::TimeLimit) => "its time is over".to_owned(),
            Ok(PlaygroundExit::TourFinished) => "the tour is over".to_owned(),
            Ok(PlaygroundExit::Signal(signal)) => format!("told to end by {signal}"),
            Ok(PlaygroundExit::OutputClosed) => "nobody reads its output any more".to_owned(),
            Err(_) => "it failed".to_owned(),
        };
        self.output.print_line(&format!("Ended after {}: {why}.", format_seconds(self.elapsed())));
        if verdict.is_ok() {
            let changes = match self.chronicle.leader_changes() {
                0 => "the leader never changed".to_owned(),
                1 => "the leader changed once".to_owned(),
                many => format!("the leader changed {many} times"),
            };
            self.output.print_line(&format!(
                "Every region was writable ({} of {}); {changes}.",
                self.goal.regions, self.goal.regions
            ));
            self.output.print_line("Try next:");
            for hint in self.hints.on_exit(self.cluster.children_of_kind(ChildKind::Metasrv).count()) {
                self.output.print_line(&hint);
            }
        }
        let writes = *self.tally.borrow();
        // An aborted tour has not read all keys back, so its count of lost writes would mislead.
        if writes.acknowledged > 0 && (!self.is_tour || ended == Ok(PlaygroundExit::TourFinished)) {
            self.output.print_line(&writes.to_string());
        }
        self.output.flush().await;
        verdict
    }

    fn check_outcome(&self, ended: &Result<PlaygroundExit, String>) -> Result<(), String> {
        let end = ended.clone()?;
        if let lost @ 1.. = self.tally.borrow().lost {
            return Err(format!(
                "{lost} acknowledged writes were not there when they were read back; --keep keeps the logs"
            ));
        }
        if self.is_tour && end != PlaygroundExit::TourFinished {
            return Err("the tour has not come to its end".to_owned());
        }
        let wanted = self.goal.regions;
        if !self.chronicle.was_writable() {
            let most = self.chronicle.max_writable();
            return Err(format!(
                "not every region was writable: {most} of {wanted} at best; it ended while {}",
                self.step.name()
            ));
        }
        if end == PlaygroundExit::TimeLimit && !self.chronicle.is_writable() {
            let writable = self.observation.leader.as_ref().map_or("nobody leads".to_owned(), |leader| {
                format!("{} of {wanted} are, as {} sees it", leader.writable, leader.name)
            });
            return Err(format!("every region was writable, but at the end not every one is: {writable}"));
        }
        Ok(())
    }

    fn elapsed(&self) -> Duration {
        SystemClock.now().since(self.began)
    }
}

/// The meaning of a received signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SignalEvent {
    /// The playground must shut down. Holds the name of the signal.
    Shutdown(&'static str),
    /// The terminal was resized.
    Resize,
}

/// Listeners for the signals that a playground handles.
///
/// Once these are installed, the signals no longer terminate the process directly. The playground shuts down
/// its children first.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    resize: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be registered.
    pub fn new() -> Result<Signals, String> {
        let receive = |kind| signal(kind).map_err(|error| format!("signals cannot be received: {error}"));
        Ok(Signals {
            interrupt: receive(SignalKind::interrupt())?,
            terminate: receive(SignalKind::terminate())?,
            hangup: receive(SignalKind::hangup())?,
            resize: receive(SignalKind::window_change())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> SignalEvent {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => SignalEvent::Shutdown("SIGINT"),
            _ = self.terminate.recv() => SignalEvent::Shutdown("SIGTERM"),
            // SIGHUP means that the terminal was closed.
            _ = self.hangup.recv() => SignalEvent::Shutdown("SIGHUP"),
            _ = self.resize.recv() => SignalEvent::Resize,
        }
    }

    /// Waits for the next shutdown signal and returns its name.
    pub async fn wait_for_shutdown(&mut self) -> &'static str {
        loop {
            if let SignalEvent::Shutdown(name) = self.next().await {
                return name;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends each signal to the test process and checks the resulting event.
    #[tokio::test]
    async fn signals_are_heard_as_what_they_mean() {
        use rustix::process::{Signal as Kind, getpid, kill_process};
        let mut signals = Signals::new().unwrap();
        for (kind, meant) in [
            (Kind::INT, SignalEvent::Shutdown("SIGINT")),
            (Kind::TERM, SignalEvent::Shutdown("SIGTERM")),
            (Kind::HUP, SignalEvent::Shutdown("SIGHUP")),
            (Kind::WINCH, SignalEvent::Resize),
        ] {
            kill_process(getpid(), kind).unwrap();
            assert_eq!(signals.next().await, meant);
        }
        kill_process(getpid(), Kind::WINCH).unwrap();
        kill_process(getpid(), Kind::TERM).unwrap();
        assert_eq!(signals.wait_for_shutdown().await, "SIGTERM");
    }
}
