//! The loop of a playground: start, look, answer, end.
//!
//! Everything happens on the main thread, in turns of a tenth of a second. Whatever takes longer is a task of its own
//! (`watch.rs`, `control.rs`, the creation of regions) or has a deadline of seconds.

use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::time::{BootTime, Clock as _};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch as watching};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::child::{Change, Child, Kind};
use super::chronicle::{Chronicle, seconds};
use super::cluster::{Cluster, GET_ETCD, Programs, Size, Wanted};
use super::control::{Answer, Asked, Request};
use super::output::Output;
use super::page::Page;
use super::registry::{Data, Home, Registry};
use super::screen::{Hints, Snapshot};
use super::secure::Certificates;
use super::start::{Goal, Step};
use super::tour::Tour;
use super::watch::Observation;
use super::writer::Tally;
use super::{control, screen, watch, writer};
use crate::clock::SystemClock;
use crate::console;

/// Between two looks at the processes.
const TURN: Duration = Duration::from_millis(100);
/// A start that takes longer will not succeed. A busy machine needs some ten seconds.
const START_PATIENCE: Duration = Duration::from_secs(90);
/// Requests of second terminals that wait for their turn. Each waits for its answer, so more are not needed.
const REQUESTS: usize = 4;
/// Events on the screen, where there is room.
const EVENTS: usize = 12;

/// What to run.
pub struct Options {
    /// How many of each.
    pub size: Size,
    /// Regions.
    pub regions: u32,
    /// Where replicas keep their state.
    pub store: Wanted,
    /// Certificates on every connection.
    pub tls: bool,
    /// How long to run once the cluster stands. None: until told to end.
    pub limit: Option<Duration>,
    /// Go through the tour, and end.
    pub tour: bool,
    /// What becomes of logs and data.
    pub data: Data,
    /// Where playgrounds are. None: where everybody looks.
    pub dir: Option<PathBuf>,
}

/// Why a playground ends, if nothing failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// Its time is over.
    Over,
    /// The tour has come to its end.
    Toured,
    /// A signal.
    Told(&'static str),
    /// The other end of its output is closed.
    NobodyReads,
}

/// Runs a playground to its end.
///
/// # Errors
/// A sentence that says what failed, or which regions were not writable.
pub async fn run(options: Options) -> Result<(), String> {
    // Before anything is started: from here on, no signal ends this process by itself.
    let mut signals = Signals::new()?;
    let programs = Programs::find(&options.store)?;
    let size = match programs.etcd {
        Some(_) => options.size,
        None => Size { replicas: 1, ..options.size },
    };
    let mut home = Registry::at(options.dir.as_deref())?.enter(options.data).await?;
    let result = play(&options, &programs, size, &mut home, &mut signals).await;
    let data = home.data.clone();
    let left = home.leave().await;
    if options.data == Data::Kept {
        println!("Logs and data are kept in {}", data.display());
    }
    result.and(left)
}

async fn play(
    options: &Options,
    programs: &Programs,
    size: Size,
    home: &mut Home,
    signals: &mut Signals,
) -> Result<(), String> {
    let certificates = match options.tls {
        true => Some(Certificates::make(&home.data, size.datanodes)?),
        false => None,
    };
    let cluster = Cluster::plan(programs, size, &home.data, certificates.as_ref())?;
    let client = watch::client(cluster.metasrv_addrs(), certificates.as_ref())?;
    let (seen_sender, seen) = watching::channel(Observation::default());
    let (asked_sender, asked) = mpsc::channel(REQUESTS);
    let mut tasks = JoinSet::new();
    tasks.spawn(watch::watch(client.admin(), cluster.of(Kind::Etcd).map(Child::addr).next(), seen_sender));
    if let Some(listener) = home.listener.take() {
        tasks.spawn(control::serve(listener, asked_sender.clone()));
    }
    let (page, replicas) =
        (Page::default(), console::Replicas::at(cluster.metasrv_addrs(), client.config().tls.clone()));
    let buttons = Some(page.for_console(asked_sender.clone()));
    let (link, serving) = console::on_loopback(replicas, "playground".to_owned(), buttons).await?;
    tasks.spawn(serving);
    let datanodes = usize::from(size.datanodes);
    let (tally, (tell, told)) = (watching::Sender::default(), mpsc::channel(REQUESTS));
    let tour = Tour {
        client: client.clone(),
        playground: asked_sender,
        seen: seen.clone(),
        tally: tally.clone(),
        told: tell,
    };
    let mut playground = Playground {
        cluster,
        chronicle: Chronicle::new(u64::from(options.regions), datanodes),
        goal: Goal { datanodes, regions: options.regions, client },
        tally,
        told,
        is_tour: options.tour,
        step: Step::Etcd,
        seen: Observation::default(),
        output: Output::new(options.tour),
        hints: Hints::new(options.dir.as_deref()),
        page,
        link,
        limit: options.limit,
        began: SystemClock.now(),
    };
    if programs.etcd.is_none() && options.store != Wanted::Embedded {
        playground.output.say(&format!(
            "There is no etcd in PATH: going on with one replica on a store of its own. {GET_ETCD}."
        ));
    }
    let ended = playground.live(seen, asked, tour, signals).await;
    playground.end(signals).await;
    // Until everything is gone, whoever looks for playgrounds finds this one alive and leaves its directory alone.
    tasks.shutdown().await;
    playground.conclude(ended).await
}

struct Playground {
    cluster: Cluster,
    chronicle: Chronicle,
    goal: Goal,
    tally: watching::Sender<Tally>,
    /// What the tour has to say.
    told: mpsc::Receiver<String>,
    is_tour: bool,
    step: Step,
    /// The last look.
    seen: Observation,
    output: Output,
    hints: Hints,
    page: Page,
    /// Of the web console.
    link: String,
    limit: Option<Duration>,
    began: BootTime,
}

impl Playground {
    async fn live(
        &mut self,
        mut seen: watching::Receiver<Observation>,
        mut asked: mpsc::Receiver<Asked>,
        tour: Tour,
        signals: &mut Signals,
    ) -> Result<End, String> {
        self.output.measure();
        self.cluster.start(Kind::Etcd)?;
        let mut turns = tokio::time::interval(TURN);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let regions = usize::try_from(self.goal.regions).unwrap_or(usize::MAX);
        let mut writer = Some(writer::write(self.goal.client.clone(), regions, self.tally.clone()));
        let (mut writing, mut touring) = (JoinSet::new(), std::pin::pin!(tour.run()));
        loop {
            tokio::select! {
                            biased;
                            heard = signals.next() => match heard {
                                Heard::End(name) => return Ok(End::Told(name)),
                                Heard::Resize => self.output.measure(),
                            },
                            Some(Asked { request, answer }) = asked.recv() => {
                                let done = self.act(request).await.unwrap_or_else(Answer::Refused);
                                // Whoever asked may be gone.
                                let _ = answer.send(done);
                            }
            Some(line) = self.told.recv() => self.chronicle.note(self.elapsed(), line),
            toured = &mut touring, if self.is_tour && writer.is_none() => return toured.map(|()| End::Toured),
                            _ = turns.tick() => {}
                        }
            if let Some(writer) = writer.take_if(|_| self.chronicle.was_writable()) {
                writing.spawn(writer);
            }
            // Not in the branch above: looking is due after an action, too.
            let latest = seen.borrow_and_update().clone();
            if let Some(end) = self.turn(latest).await? {
                return Ok(end);
            }
        }
    }

    /// One turn: what became of the processes, what is seen of the cluster, what is due.
    async fn turn(&mut self, latest: Observation) -> Result<Option<End>, String> {
        let at = self.elapsed();
        for (name, change) in self.cluster.look() {
            let ended = matches!(change, Change::Ended { .. });
            let text = screen::tell(&name, &change);
            self.chronicle.note(at, text.clone());
            if ended && !self.step.is_running() {
                return Err(format!("the start failed: {text}"));
            }
        }
        let is_new = latest.rounds > self.seen.rounds;
        self.seen = latest;
        if let Some(text) = self.step.advance(at, &self.seen, &mut self.cluster, &self.goal).await? {
            self.chronicle.note(at, text);
        }
        // After the steps, so that what follows from them is told after them.
        if is_new {
            self.chronicle.observe(at, &self.seen);
        }
        let fresh = self.chronicle.take_fresh();
        let snapshot = self.snapshot(at);
        self.output.show(&snapshot, &fresh);
        self.page.show(&snapshot, &screen::listing(&self.cluster, &self.seen), &self.hints.command("{}"));
        match (&self.step, self.limit) {
            _ if self.output.is_broken() => Ok(Some(End::NobodyReads)),
            (Step::Running(since), Some(limit)) if at.saturating_sub(*since) >= limit => Ok(Some(End::Over)),
            (Step::Running(_), _) => Ok(None),
            (step, _) if at >= START_PATIENCE => Err(format!(
                "the start did not succeed within {START_PATIENCE:?}; it stands at: {}; --keep keeps the logs",
                step.name()
            )),
            _ => Ok(None),
        }
    }

    /// Does what a second terminal asks.
    async fn act(&mut self, request: Request) -> Result<Answer, String> {
        let at = self.elapsed();
        let (name, told, answer) = match request {
            Request::List => return Ok(Answer::List(screen::listing(&self.cluster, &self.seen))),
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
        self.page.mark(at, format!("{name} {told}"));
        let leads = self.seen.leader.as_ref().is_some_and(|leader| leader.name == name);
        let who = if leads { format!("{name}, the leader,") } else { name };
        self.chronicle.note(at, format!("{who} {told}"));
        Ok(Answer::Done(answer))
    }

    /// Names that people use.
    fn resolve(&self, name: String) -> Result<String, String> {
        match name.as_str() {
            "leader" => {
                let leader = self.seen.leader.as_ref().ok_or("nobody leads at the moment")?;
                Ok(leader.name.clone())
            }
            "etcd" => Ok("e1".to_owned()),
            _ => Ok(name),
        }
    }

    fn snapshot(&self, at: Duration) -> Snapshot {
        let nodes = self.seen.present_nodes().unwrap_or_default();
        Snapshot {
            elapsed: at,
            console: format!("console {}", self.link),
            doing: self.step.name().to_owned(),
            leader: self.seen.leader.as_ref().map(|leader| (leader.name.clone(), leader.term)),
            heartbeats: self.chronicle.heartbeats_per_second(),
            regions: self.seen.leader.as_ref().map(|leader| (leader.writable, leader.regions)),
            writes: *self.tally.borrow(),
            replicas_up: self.cluster.up(Kind::Metasrv),
            datanodes_connected: (nodes.iter().filter(|node| node.connected).count(), self.goal.datanodes),
            rows: screen::rows(&self.cluster, &self.seen),
            events: self.chronicle.last(EVENTS).cloned().collect(),
            hints: self.hints.on_screen(),
        }
    }

    /// Ends every process in good order; a second signal ends them at once.
    async fn end(&mut self, signals: &mut Signals) {
        let last = if self.cluster.of(Kind::Etcd).count() > 0 { ", then etcd" } else { "" };
        self.output.say(&format!("Ending datanodes, then metasrv{last}; Ctrl-C again kills them."));
        let told = tokio::select! {
            biased;
            _ = signals.end() => None,
            late = self.cluster.end() => Some(late),
        };
        match told {
            None => {
                self.cluster.kill().await;
                self.output.say("Killed them all.");
            }
            Some(late) if !late.is_empty() => {
                self.output.say(&format!("{} did not end in time and had to be killed.", late.join(", ")));
            }
            Some(_) => {}
        }
    }

    /// The last words, and the verdict.
    async fn conclude(&mut self, ended: Result<End, String>) -> Result<(), String> {
        let verdict = self.verdict(&ended);
        let why = match &ended {
            Ok(End::Over) => "its time is over".to_owned(),
            Ok(End::Toured) => "the tour is over".to_owned(),
            Ok(End::Told(signal)) => format!("told to end by {signal}"),
            Ok(End::NobodyReads) => "nobody reads its output any more".to_owned(),
            Err(_) => "it failed".to_owned(),
        };
        self.output.say(&format!("Ended after {}: {why}.", seconds(self.elapsed())));
        if verdict.is_ok() {
            let changes = match self.chronicle.leader_changes() {
                0 => "the leader never changed".to_owned(),
                1 => "the leader changed once".to_owned(),
                many => format!("the leader changed {many} times"),
            };
            self.output.say(&format!(
                "Every region was writable ({} of {}); {changes}.",
                self.goal.regions, self.goal.regions
            ));
            self.output.say("Try next:");
            for hint in self.hints.at_the_end(self.cluster.of(Kind::Metasrv).count()) {
                self.output.say(&hint);
            }
        }
        let writes = *self.tally.borrow();
        // A tour that broke off has not read everything back.
        if writes.acknowledged > 0 && (!self.is_tour || ended == Ok(End::Toured)) {
            self.output.say(&writes.to_string());
        }
        self.output.flush().await;
        verdict
    }

    fn verdict(&self, ended: &Result<End, String>) -> Result<(), String> {
        let end = ended.clone()?;
        if let lost @ 1.. = self.tally.borrow().lost {
            return Err(format!(
                "{lost} acknowledged writes were not there when they were read back; --keep keeps the logs"
            ));
        }
        if self.is_tour && end != End::Toured {
            return Err("the tour has not come to its end".to_owned());
        }
        let wanted = self.goal.regions;
        if !self.chronicle.was_writable() {
            let most = self.chronicle.most_writable();
            return Err(format!(
                "not every region was writable: {most} of {wanted} at best; it ended while {}",
                self.step.name()
            ));
        }
        if end == End::Over && !self.chronicle.is_writable() {
            let writable = self.seen.leader.as_ref().map_or("nobody leads".to_owned(), |leader| {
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

/// What was heard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Heard {
    /// It is to end: the signal that says so.
    End(&'static str),
    /// The terminal has another size.
    Resize,
}

/// The receivers.
///
/// The signals that a playground listens to. From the first of them on, none ends the process by itself: it ends its
/// children first.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    resize: Signal,
}

impl Signals {
    /// Listens from now on.
    ///
    /// # Errors
    /// The system does not let it.
    pub fn new() -> Result<Signals, String> {
        let receive = |kind| signal(kind).map_err(|error| format!("signals cannot be received: {error}"));
        Ok(Signals {
            interrupt: receive(SignalKind::interrupt())?,
            terminate: receive(SignalKind::terminate())?,
            hangup: receive(SignalKind::hangup())?,
            resize: receive(SignalKind::window_change())?,
        })
    }

    /// The next one.
    pub async fn next(&mut self) -> Heard {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Heard::End("SIGINT"),
            _ = self.terminate.recv() => Heard::End("SIGTERM"),
            // The terminal was closed.
            _ = self.hangup.recv() => Heard::End("SIGHUP"),
            _ = self.resize.recv() => Heard::Resize,
        }
    }

    /// The next one of those that end it.
    pub async fn end(&mut self) -> &'static str {
        loop {
            if let Heard::End(name) = self.next().await {
                return name;
            }
        }
    }
}

#[cfg(test)]
mod signals_tests {
    use super::*;

    /// Goal: each signal is heard as what it means. Method: this process sends them to itself.
    #[tokio::test]
    async fn signals_are_heard_as_what_they_mean() {
        use rustix::process::{Signal as Kind, getpid, kill_process};
        let mut signals = Signals::new().unwrap();
        for (kind, meant) in [
            (Kind::INT, Heard::End("SIGINT")),
            (Kind::TERM, Heard::End("SIGTERM")),
            (Kind::HUP, Heard::End("SIGHUP")),
            (Kind::WINCH, Heard::Resize),
        ] {
            kill_process(getpid(), kind).unwrap();
            assert_eq!(signals.next().await, meant);
        }
        kill_process(getpid(), Kind::WINCH).unwrap();
        kill_process(getpid(), Kind::TERM).unwrap();
        assert_eq!(signals.end().await, "SIGTERM");
    }
}
