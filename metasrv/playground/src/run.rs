//! The playground's main loop: starts the cluster, monitors it, handles control requests and shuts it down.
//!
//! The loop runs on the main thread and ticks every 100 ms. Slower work either runs in a background task
//! (`watch.rs`, `control.rs`, the creation of regions) or has a timeout of a few seconds.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_base::format::{format_count, format_list};
use metasrv_console as console;
use metasrv_core::time::{BootTime, Clock as _};
use tokio::sync::{mpsc, watch as watching};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::certificates::Certificates;
use super::child::{Child, ChildChange, ChildKind};
use super::chronicle::{Chronicle, format_seconds};
use super::cluster::{Cluster, ETCD_INSTALL_HINT, PlaygroundSize, Programs, RequestedStore};
use super::control::{Answer, PendingControlRequest, Request};
use super::hints::{ClusterCommands, Hints};
use super::output::Output;
use super::page::ConsoleSection;
use super::registry::{DataRetention, PlaygroundHome, Registry};
use super::screen::Snapshot;
use super::signals::{SignalEvent, Signals};
use super::start::{StartupStep, StartupTarget};
use super::tour::{Summary, Tour, TourMessage, TourSetup};
use super::watch::Observation;
use super::writer::{Workload, WriterStats};
use super::{control, screen, watch, writer};

/// The lines that tell the user why the storage does not fence.
const LEASES_NOTICE: [&str; 2] = [
    "The storage uses leases, because the directory is not on a known local file system.",
    "For faster failovers, pass --dir with a directory on ext4, xfs or tmpfs.",
];

/// Interval at which the main loop polls the child processes.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which startup is considered to have failed. A busy machine needs about ten seconds.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Capacity of the queues of control requests and of tour messages. Each client waits for its response, so a
/// short queue is enough.
const QUEUE_CAPACITY: usize = 4;
/// Maximum number of events shown on the screen.
const MAX_SHOWN_EVENTS: usize = 12;

/// Advice that ends the message of a failure.
const KEEP_ADVICE: &str = "To keep the logs, run the playground again with --keep";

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
#[derive(Clone, PartialEq, Eq)]
enum PlaygroundExit {
    /// The time limit set by `--for` has passed.
    TimeLimit,
    /// The tour has finished with these results.
    TourFinished(Summary),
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
        // The reader of stdout may be gone.
        let _ = writeln!(std::io::stdout(), "Logs and data are kept in {}", data.display());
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
    // The datanodes keep their regions in this directory, which fences only on a local file system.
    let magic = rustix::fs::statfs(&home.data).ok().and_then(|stats| u64::try_from(stats.f_type).ok());
    let fencing = magic.is_some_and(metasrv_core::file_system::is_local);
    let certificates = match options.tls {
        true => Some(Certificates::generate(&home.data, size.max_datanodes())?),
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
    let frontend = writer::register(cluster.metasrv_addrs(), certificates.as_ref(), &link)?;
    let datanodes = usize::from(size.datanodes);
    let (tally, (tell, told)) = (watching::Sender::default(), mpsc::channel(QUEUE_CAPACITY));
    let why_no_etcd = programs.etcd.is_none().then_some(match options.store {
        RequestedStore::Embedded => "with --embedded, the cluster has no etcd",
        RequestedStore::Etcd(_) => "etcd is not in PATH, so the cluster runs without it",
    });
    let hints = Hints::new(options.dir.as_deref());
    let tour = Tour {
        setup: TourSetup {
            fencing,
            replicas: size.replicas,
            datanodes: size.datanodes,
            regions: options.regions,
            why_no_etcd,
        },
        client: client.clone(),
        playground: asked_sender,
        observations: seen.clone(),
        tally: tally.clone(),
        messages: tell,
    };
    let mut playground = Playground {
        commands: hints
            .for_cluster(&cluster.metasrv_addrs(), certificates.as_ref().map(Certificates::directory)),
        cluster,
        chronicle: Chronicle::new(u64::from(options.regions), datanodes),
        goal: StartupTarget { datanodes, regions: options.regions, client },
        tally,
        tour_messages: told,
        is_tour: options.tour,
        step: StartupStep::Etcd,
        observation: Observation::default(),
        output: Output::new(options.tour),
        hints,
        page,
        link,
        limit: options.limit,
        began: SystemClock.now(),
    };
    if programs.etcd.is_none() && options.store != RequestedStore::Embedded {
        playground
            .output
            .print_line("etcd is not in PATH, so the playground runs one replica with an embedded store.");
        playground.output.print_line(ETCD_INSTALL_HINT);
    }
    for line in LEASES_NOTICE.iter().filter(|_| !fencing) {
        playground.output.print_line(line);
    }
    let ended = playground.run_loop(seen, asked, tour, signals).await;
    frontend.stop().await;
    playground.shut_down(signals).await;
    // Close the control socket only after all children have exited. Otherwise another process could treat
    // this playground's directory as stale and remove it.
    tasks.shutdown().await;
    let outcome = playground.print_summary(&ended).await;
    match options.data {
        DataRetention::Removed
            if !matches!(ended, Ok(PlaygroundExit::Signal(_) | PlaygroundExit::OutputClosed)) =>
        {
            outcome.map_err(|error| format!("{error}\n{KEEP_ADVICE}."))
        }
        _ => outcome,
    }
}

struct Playground {
    cluster: Cluster,
    chronicle: Chronicle,
    goal: StartupTarget,
    tally: watching::Sender<WriterStats>,
    /// Progress messages from the tour.
    tour_messages: mpsc::Receiver<TourMessage>,
    is_tour: bool,
    step: StartupStep,
    /// The latest observation of the cluster.
    observation: Observation,
    output: Output,
    hints: Hints,
    commands: ClusterCommands,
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
        self.output.update_size();
        self.output.print_unless_framed(&[format!("console {}", self.link)]);
        self.cluster.start(ChildKind::Etcd)?;
        let mut turns = tokio::time::interval(TICK_INTERVAL);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let regions = usize::try_from(self.goal.regions).unwrap_or(usize::MAX);
        let workload = if self.is_tour { Workload::Tour } else { Workload::Background };
        let mut writer = Some(writer::write(self.goal.client.clone(), regions, workload, self.tally.clone()));
        let (mut writing, mut touring) = (JoinSet::new(), std::pin::pin!(tour.run()));
        loop {
            tokio::select! {
                biased;
                heard = signals.next() => match heard {
                    SignalEvent::Shutdown(name) => return Ok(PlaygroundExit::Signal(name)),
                    SignalEvent::Resize => self.output.update_size(),
                },
                // Messages come before requests, so that the tour's announcement precedes its fault.
                Some(message) = self.tour_messages.recv() => self.show_tour_message(message),
                Some(PendingControlRequest { request, answer }) = asked.recv() => {
                    let done = self.handle_request(request).await.unwrap_or_else(Answer::Refused);
                    // The requester may have disconnected.
                    let _ = answer.send(done);
                }
                toured = &mut touring, if self.is_tour && writer.is_none() => {
                    while let Ok(message) = self.tour_messages.try_recv() {
                        self.show_tour_message(message);
                    }
                    return toured.map(PlaygroundExit::TourFinished);
                }
                _ = turns.tick() => {}
            }
            if let Some(writer) = writer.take_if(|_| self.chronicle.was_writable()) {
                writing.spawn(writer);
                self.print_commands();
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
        for (label, change) in self.cluster.poll_children() {
            let ended = matches!(change, ChildChange::Ended { .. });
            let text = screen::describe_change(&label, &change);
            self.chronicle.record(at, text.clone());
            if ended && !self.step.is_running() {
                return Err(format!("startup failed: {text}"));
            }
        }
        let is_new = latest.rounds > self.observation.rounds;
        self.observation = latest;
        if let Some(text) = self.step.advance(at, &self.observation, &mut self.cluster, &self.goal).await? {
            self.chronicle.record(at, text);
        }
        // Observe after advancing startup, so that the log lists a step before its effects.
        if is_new {
            self.chronicle.set_running_datanodes(self.cluster.count_up(ChildKind::Datanode).0);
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
            (step, _) if at >= START_TIMEOUT => {
                Err(format!("startup timed out after {} s while {}", START_TIMEOUT.as_secs(), step.name()))
            }
            _ => Ok(None),
        }
    }

    /// Prints the commands for a second terminal, unless the frames show them.
    fn print_commands(&mut self) {
        let ClusterCommands { export, put_and_get, status_and_fault, .. } = &self.commands;
        let mut lines = vec![String::new(), "Try in a second terminal:".to_owned(), export.clone()];
        if self.is_tour {
            lines.push(status_and_fault[0].clone());
        } else {
            lines.extend(put_and_get.iter().chain(status_and_fault).cloned().chain([String::new()]));
        }
        self.output.print_unless_framed(&lines);
    }

    fn show_tour_message(&mut self, message: TourMessage) {
        let at = self.elapsed();
        match message {
            TourMessage::Announcement(heading, explanation) => {
                let lines = [vec![String::new(), heading], screen::wrap_prose(&explanation)].concat();
                self.output.print_unless_framed(&lines);
            }
            TourMessage::Event(text) => {
                self.chronicle.record(at, text);
                self.output.show(&self.snapshot(at), &self.chronicle.take_fresh());
            }
        }
    }

    /// Carries out a control request.
    async fn handle_request(&mut self, request: Request) -> Result<Answer, String> {
        let at = self.elapsed();
        let listing = screen::listing(&self.cluster, &self.observation);
        let name = match &request {
            Request::List => return Ok(Answer::List(listing)),
            Request::Add => self.cluster.plan_datanode()?,
            Request::Kill { name }
            | Request::Start { name }
            | Request::Pause { name }
            | Request::Resume { name } => listing.find(name)?.name.clone(),
        };
        let offer =
            |verb: &str| format!(". To {verb} it, run: {}", self.hints.command(&format!("{verb} {name}")));
        let child = self.cluster.child(&name)?;
        let (label, was_alive) = (child.label(), child.is_alive());
        let (done, verb, advice) = match request {
            Request::Kill { .. } => (child.kill().await, "killed", offer("start")),
            Request::Pause { .. } => (child.pause().await, "paused", offer("resume")),
            Request::Resume { .. } => (child.resume().await, "resumed", String::new()),
            _ => (self.cluster.start_one(&name), "started", String::new()),
        };
        let needs_start = !was_alive && verb != "started";
        done.map_err(|error| if needs_start { error + &offer("start") } else { error })?;
        self.page.record_fault(at, format!("{label} was {verb}"));
        let role = if listing.leader.as_ref() == Some(&name) && was_alive { ", the leader," } else { "" };
        self.chronicle.record(at, format!("{label}{role} was {verb}"));
        Ok(Answer::Done(format!("{label} was {verb}{advice}")))
    }

    fn snapshot(&self, at: Duration) -> Snapshot {
        let nodes = self.observation.current_nodes().unwrap_or_default();
        Snapshot {
            elapsed: at,
            console: format!("console {}", self.link),
            doing: self.step.name().to_owned(),
            leader: self.observation.leader.as_ref().map(|leader| (leader.name.clone(), leader.term)),
            fencing: self.observation.leader.as_ref().map(|leader| leader.is_fencing),
            heartbeats: self.chronicle.heartbeats_per_second(),
            regions: self.observation.leader.as_ref().map(|leader| (leader.writable, leader.regions)),
            writes: *self.tally.borrow(),
            replicas_up: self.cluster.count_up(ChildKind::Metasrv),
            datanodes_connected: (
                nodes.iter().filter(|node| node.connected).count(),
                self.cluster.count_up(ChildKind::Datanode).1,
            ),
            sidecars: self.observation.current_nodes().map_or(0, |_| self.observation.sidecars),
            rows: screen::rows(&self.cluster, &self.observation),
            events: self.chronicle.last(MAX_SHOWN_EVENTS).cloned().collect(),
            commands: self.commands.clone(),
        }
    }

    /// Shuts down all processes gracefully. A second signal kills them immediately.
    async fn shut_down(&mut self, signals: &mut Signals) {
        self.output.print_line("");
        self.output.print_line("Stopping the cluster. Press Ctrl-C to kill it instead.");
        let told = tokio::select! {
            biased;
            _ = signals.wait_for_shutdown() => None,
            late = self.cluster.shut_down() => Some(late),
        };
        match told {
            None => {
                self.cluster.kill().await;
                self.output.print_line("Killed all processes.");
            }
            Some(late) if !late.is_empty() => {
                self.output.print_line(&format!("Killed {}, which did not exit in time.", format_list(late)));
            }
            Some(_) => {}
        }
    }

    /// Prints the final summary and returns whether the run succeeded.
    async fn print_summary(&mut self, ended: &Result<PlaygroundExit, String>) -> Result<(), String> {
        let verdict = self.check_outcome(ended);
        let why = match ended {
            Ok(PlaygroundExit::TimeLimit) => "the time limit was reached".to_owned(),
            Ok(PlaygroundExit::TourFinished(_)) => "the tour is complete".to_owned(),
            Ok(PlaygroundExit::Signal(signal)) => format!("received {signal}"),
            Ok(PlaygroundExit::OutputClosed) => "stdout was closed".to_owned(),
            Err(_) => "an error occurred".to_owned(),
        };
        let mut lines = vec![format!("Stopped after {}: {why}.", format_seconds(self.elapsed()))];
        let writes = *self.tally.borrow();
        if let Ok(PlaygroundExit::TourFinished(summary)) = ended {
            lines.push(format!("To inject faults yourself, run: {}", self.hints.playground()));
            lines.extend(
                [vec![String::new()], summary.lines(), vec![String::new(), writes.to_string()]].concat(),
            );
        } else if !self.is_tour {
            // An aborted tour prints no count of lost writes, because it has not read all keys back.
            if verdict.is_ok() {
                let changes = match self.chronicle.leader_changes() {
                    0 => "the leader never changed".to_owned(),
                    1 => "the leader changed once".to_owned(),
                    many => format!("the leader changed {many} times"),
                };
                lines.push(format!("Every region was writable ({0} of {0}); {changes}.", self.goal.regions));
                lines.push("Try next:".to_owned());
                lines.extend(self.hints.on_exit());
            }
            lines.extend((writes.acknowledged > 0).then(|| writes.to_string()));
        }
        lines.iter().for_each(|line| self.output.print_line(line));
        self.output.flush().await;
        verdict
    }

    fn check_outcome(&self, ended: &Result<PlaygroundExit, String>) -> Result<(), String> {
        let end = ended.clone()?;
        if let lost @ 1.. = self.tally.borrow().lost {
            return Err(format!(
                "the writer could not read back {}. The data was lost, or another client changed one of the \
                 writer's keys (key-0, key-1 and so on)",
                format_count(lost, "acknowledged write")
            ));
        }
        if self.is_tour && !matches!(end, PlaygroundExit::TourFinished(_)) {
            return Err("the tour was interrupted".to_owned());
        }
        let wanted = self.goal.regions;
        if !self.chronicle.was_writable() {
            let most = self.chronicle.max_writable();
            return Err(format!(
                "the playground stopped before every region was writable ({most} of {wanted}). Its state was: {}",
                self.step.name()
            ));
        }
        if end == PlaygroundExit::TimeLimit && !self.chronicle.is_writable() {
            return Err(match &self.observation.leader {
                Some(it) => {
                    format!("{} of {} regions were writable at the end", it.writable, it.regions)
                }
                None => "the cluster had no leader at the end".to_owned(),
            });
        }
        Ok(())
    }

    fn elapsed(&self) -> Duration {
        SystemClock.now().since(self.began)
    }
}
