//! Runs one seed: injects faults, checks every invariant after each tick, and then requires the cluster to recover.

mod containment;
mod healing;
mod overload;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_core::suspicion::STABLE_TERM_DURATION;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tracing::{Dispatch, Level};

use crate::datanode::Process;
use crate::entropy;
use crate::fault::{Action, Cast, Fault, draw};
use crate::host;
use crate::invariant::i14_progress::Counts;
use crate::invariant::{self, Invariant, Moment, i13_converges, i20_even, i22_copies_converge};
use crate::mutation::Mutation;
use crate::operator::Operation;
use crate::settings::initial_followers;
use crate::trace::{Lines, Trace};
use crate::twins;
use crate::world::{ROUND, World, nanos};

/// Time limit for the start of a cluster without faults.
const UP: Duration = Duration::from_secs(60);

/// Interval between two checks for recovery, in nanoseconds.
const LOOK: u64 = 250_000_000;

/// Time that the forced failover may take beyond the protocol's waits. etcd expires leases only twice a second, and opening
/// a region may need a retry.
const SLACK: Duration = Duration::from_secs(4);

/// Time within which a healed fleet is even: the longest balance delay of a datanode, and a probation.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(32 * 60);

/// Time within which the copies of a healed fleet match their records. An impaired datanode gets no copy during its
/// probation, which can begin again once.
const COPIES_TIMEOUT: Duration = Duration::from_secs(180);

/// Number of log lines that an outcome keeps.
const LINES: usize = 400;

/// Number of faults at the start of a run whose kinds are taken from [`Fault::ALL`] in rotation, instead of at random.
const ROTATED_FAULTS: usize = 3;

/// Any batch of this many consecutive seeds injects every kind of fault.
pub const SEEDS_FOR_ALL_FAULTS: u64 = Fault::ALL.len().div_ceil(ROTATED_FAULTS) as u64;

/// The name under which a panic of a simulated process is reported. It is not an invariant, so it detects no mutation.
pub const PANICKED: &str = "a process panicked";

/// The options of a run.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    /// Whether to print each log line at once.
    pub echo: bool,
    /// The least severe level that is logged.
    pub level: Level,
    /// The bug to inject. The caller disables a rule with [`Mutation::begin`].
    pub mutation: Option<Mutation>,
    /// Whether the phase of random faults lasts a quarter of its usual time.
    pub short: bool,
    /// Whether regions have followers regardless of the seed.
    pub followers: bool,
    /// Length of an initial phase in which only datagrams fail.
    pub steady: Duration,
    /// Whether the run has only the phase `healing`.
    pub healing: bool,
    /// Whether the run has only the phase `overload`.
    pub overload: bool,
    /// Whether the run has only the phase `twins`.
    pub twins: bool,
}

impl Default for Look {
    fn default() -> Look {
        Look {
            echo: false,
            level: Level::INFO,
            mutation: None,
            short: false,
            followers: false,
            steady: Duration::ZERO,
            healing: false,
            overload: false,
            twins: false,
        }
    }
}

/// The reason that a run failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Broken {
    /// The violated invariant's name, or [`PANICKED`].
    pub invariant: String,
    /// A description of the violation.
    pub what: String,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The run's seed.
    pub seed: u64,
    /// The first violation, if any.
    pub broken: Option<Broken>,
    /// Counts of events, such as failovers and splits.
    pub counts: Counts,
    /// Number of injected faults of each kind.
    pub faults: BTreeMap<Fault, u32>,
    /// How often an operation was under way during a fault.
    pub matrix: BTreeMap<(Fault, Operation), u32>,
    /// The run's length in virtual time.
    pub simulated: Duration,
    /// The name and virtual length of each phase that began, in order.
    pub phases: Vec<(&'static str, Duration)>,
    /// Time from the end of the faults until the cluster had recovered.
    pub healed_in: Duration,
    /// A hash of every delivered byte and every log line.
    pub hash: u64,
    /// The end of the log.
    pub lines: Vec<String>,
}

thread_local! {
    /// The location and message of the last panic on this thread.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the panic of a simulated process on this thread, if one happened since the last call.
pub(crate) fn take_panic() -> Option<String> {
    PANIC.take()
}

/// Installs the panic hook that feeds [`take_panic`].
pub(crate) fn note_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let noted = PANIC.try_with(|panic| *panic.borrow_mut() = Some(info.to_string()));
            // A panic outside a simulated process is a bug of the simulator, and is printed as usual.
            if noted.is_err() || host::running() == "sim" {
                usual(info);
            }
        }));
    });
}

/// Runs a seed on a new thread, because a used thread's random state would change the run.
///
/// # Panics
/// If the simulator itself panics, or the thread cannot be started.
pub fn run(seed: u64, look: Look) -> Outcome {
    note_panics();
    let thread = std::thread::Builder::new().name("simulation".to_owned()).spawn(move || {
        entropy::begin(seed);
        let trace = Trace::new(LINES, look.echo);
        let lines = Dispatch::new(Lines::new(trace.clone(), look.level));
        tracing::dispatcher::with_default(&lines, || Run::new(seed, trace, look).go(look))
    });
    let outcome = thread.map(std::thread::JoinHandle::join);
    #[allow(clippy::panic)]
    match outcome {
        Ok(Ok(outcome)) => outcome,
        _ => panic!("the simulation of seed {seed} has panicked"),
    }
}

struct Run {
    seed: u64,
    world: World,
    random: StdRng,
    /// The faults that this seed draws from.
    kinds: Vec<Fault>,
    invariants: Vec<Box<dyn Invariant>>,
    counts: Counts,
    faults: BTreeMap<Fault, u32>,
    matrix: BTreeMap<(Fault, Operation), u32>,
    together: BTreeSet<(Fault, Operation)>,
    phases: Vec<(&'static str, Duration)>,
    healed_in: Duration,
}

impl Run {
    fn new(seed: u64, trace: Trace, look: Look) -> Run {
        let followers = initial_followers(seed, look.mutation, look.followers);
        let world = World::new(seed, trace, look.mutation, look.short, followers);
        let mut random = StdRng::seed_from_u64(seed ^ 0xfa17);
        // Half of the seeds repeat a few kinds of fault. With all kinds, one fault often cuts short the effect of another.
        let mut kinds = Fault::ALL.to_vec();
        if random.random_bool(0.5) {
            kinds.shuffle(&mut random);
            kinds.truncate(random.random_range(2..=8));
        }
        world.trace.say("sim", &format!("{:?}", world.settings));
        Run {
            seed,
            world,
            random,
            kinds,
            invariants: invariant::all(),
            counts: Counts::default(),
            faults: BTreeMap::new(),
            matrix: BTreeMap::new(),
            together: BTreeSet::new(),
            phases: Vec::new(),
            healed_in: Duration::ZERO,
        }
    }

    fn go(mut self, look: Look) -> Outcome {
        let broken = self.run_phases(look).err();
        if let Some(broken) = &broken {
            self.world.trace.say("sim", &format!("BROKEN {}: {}", broken.invariant, broken.what));
        }
        Outcome {
            seed: self.seed,
            broken,
            counts: self.counts,
            faults: self.faults,
            matrix: self.matrix,
            simulated: Duration::from_nanos(self.world.now),
            phases: self.phases,
            healed_in: self.healed_in,
            hash: self.world.trace.hash(),
            lines: self.world.trace.lines(),
        }
    }

    fn run_phases(
        &mut self,
        Look { steady, healing, overload, twins, mutation, short, .. }: Look,
    ) -> Result<(), Broken> {
        if twins || mutation.is_some_and(twins::detects) {
            return self.phase("twins", |run| run.meet_twins(run.seed, mutation));
        }
        self.phase("start", Run::rise)?;
        if healing || mutation.is_some_and(Mutation::concerns_healing) {
            return self.phase("healing", |run| run.heal(run.seed));
        }
        if overload || mutation.is_some_and(Mutation::concerns_overload) {
            return self.phase("overload", |run| run.overload(run.seed, SLACK));
        }
        if !steady.is_zero() {
            self.phase("steady", |run| run.stay(steady))?;
        }
        self.phase("forced failover", Run::lose)?;
        self.phase("random faults", Run::suffer)?;
        self.phase("recovery", Run::recover)?;
        self.phase("followers", Run::place_copies)?;
        self.phase("balancing", Run::balance)?;
        self.phase("rest", Run::rest)?;
        if self.seed % 4 == 2 {
            self.phase("containment", Run::contain)?;
        }
        for at in 0..self.invariants.len() {
            let invariant = &mut self.invariants[at];
            let name = invariant.name();
            invariant.end(&self.world).map_err(|what| broken(name, what))?;
        }
        self.counts.end(&self.world).map_err(|what| broken("I14 progress", what))?;
        if self.seed % 4 == 1 && !short && mutation.is_none() {
            self.phase("healing", |run| run.heal(run.seed / 4))?;
        }
        if self.seed % 4 == 3 && !short && mutation.is_none() {
            // The replicas must first forget the overloads that other faults have caused.
            self.phase("overload", |run| run.overload(run.seed / 4, STABLE_TERM_DURATION + SLACK))?;
        }
        if self.seed.is_multiple_of(4) && !short && mutation.is_none() {
            self.phase("twins", |run| run.meet_twins(run.seed / 4, None))?;
        }
        Ok(())
    }

    /// Runs a scenario of the phase `twins`, which leaves this run's cluster behind.
    fn meet_twins(&mut self, number: u64, mutation: Option<Mutation>) -> Result<(), Broken> {
        twins::run(self.seed, number, mutation, &self.world.trace, &mut self.world.now)
    }

    /// Runs a phase, and records its length.
    fn phase(
        &mut self,
        name: &'static str,
        body: impl FnOnce(&mut Run) -> Result<(), Broken>,
    ) -> Result<(), Broken> {
        let began = self.world.now;
        let result = body(self);
        self.phases.push((name, Duration::from_nanos(self.world.now - began)));
        result
    }

    /// Waits until the cluster is up and has its first regions.
    fn rise(&mut self) -> Result<(), Broken> {
        while !self.world.desk.ready.load(std::sync::atomic::Ordering::Relaxed) {
            self.tick()?;
            if Duration::from_nanos(self.world.now) > UP {
                return Err(broken("I13 convergence", "the cluster does not come up".to_owned()));
            }
        }
        Ok(())
    }

    /// Checks that faults of datagrams alone end no lease and move no region.
    fn stay(&mut self, length: Duration) -> Result<(), Broken> {
        let began = self.world.now + 8 * LOOK;
        self.run_until(began)?;
        let routes = invariant::routes(&self.world);
        while Duration::from_nanos(self.world.now - began) < length {
            self.tick()?;
            for (region, route) in &routes {
                if !self.world.processes.iter().any(|process| process.writes(*region) == Some(route.epoch)) {
                    return Err(broken("I12 no reason", format!("region {region} has lost its writer")));
                }
            }
        }
        crate::replica::METRICS.with_borrow(|all| {
            let sum = |count: fn(&Metrics) -> u64| all.iter().map(|it| count(it)).sum::<u64>();
            println!(
                "figure sim_lane_renewals {} renewals",
                sum(|it| it.lane_datagrams.with_label_values(&["renewed"]).get())
            );
            println!("figure sim_lane_questions {} questions", sum(|it| it.lane_questions.get()));
            println!("figure sim_lane_suspicions {} suspicions", sum(|it| it.lane_suspicions.get()));
        });
        Ok(())
    }

    /// Kills the leader, and cuts the power of a datanode that has regions. Requires a new leader and new writers within the
    /// documented time. Every run thus tests both kinds of failover, whatever faults its seed draws.
    fn lose(&mut self) -> Result<(), Broken> {
        self.run_until(self.world.now + 8 * LOOK)?;
        let routes = invariant::routes(&self.world);
        let (Some((leader, term)), Some((_, first))) = (self.world.leader(), routes.first()) else {
            return Err(broken("I14 progress", "nobody leads, or there is no region".to_owned()));
        };
        let (node, lost) = (first.node_id, format!("d{}", first.node_id));
        self.world.disturbed.insert(lost.clone(), u64::MAX / 2);
        self.world.act(&Action::Kill(leader.clone()));
        self.world.act(&Action::Darken(lost.clone()));
        let (began, timing) = (self.world.now, self.world.settings.timing);
        let bound = timing.region_lease + timing.takeover_wait() + timing.election_ttl + SLACK;
        let gone = |world: &World| {
            let others = invariant::routes(world).into_iter().all(|(region, route)| {
                let writes = |process: &Arc<Process>| process.writes(region) == Some(route.epoch);
                route.node_id != node && world.processes.iter().any(writes)
            });
            others && world.leader().is_some_and(|(_, now)| now > term)
        };
        while !gone(&self.world) {
            if Duration::from_nanos(self.world.now - began) > bound {
                let what = format!(
                    "the regions of {lost}, lost together with {leader}, have no writer after {bound:?}"
                );
                return Err(broken("I13 convergence", what));
            }
            self.run_until(self.world.now + LOOK / 5)?;
        }
        self.world.act(&Action::Start(leader));
        self.world.act(&Action::Lighten(lost.clone()));
        self.world.disturbed.insert(lost, self.world.now);
        self.world.desk.begins.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    /// Injects faults at random intervals, so that some of them overlap.
    fn suffer(&mut self) -> Result<(), Broken> {
        let end = self.world.now + nanos(self.world.settings.faults);
        let mut next = self.world.now;
        let mut rotated = rotated_faults(self.seed);
        while self.world.now < end || rotated.len() > 0 {
            if self.world.now >= next {
                let drawn = || *self.kinds.choose(&mut self.random).unwrap_or(&Fault::LeaderKilled);
                let fault = rotated.next().unwrap_or_else(drawn);
                self.begin_fault(fault);
                let pause = self.random.random_range(0..self.world.settings.pause_ms);
                next = self.world.now + pause * 1_000_000;
            }
            self.tick()?;
        }
        Ok(())
    }

    fn begin_fault(&mut self, fault: Fault) {
        let (replicas, nodes) = (self.world.replicas(), self.world.nodes());
        let leader = self.world.leader().map_or_else(|| replicas[0].clone(), |(name, _)| name);
        let cast = Cast { leader: &leader, replicas: &replicas, nodes: &nodes };
        let plan = draw(fault, &cast, &mut self.random);
        *self.faults.entry(fault).or_default() += 1;
        self.world.suffer(plan);
    }

    /// Ends all faults, and waits until the cluster has recovered.
    fn recover(&mut self) -> Result<(), Broken> {
        self.world.heal();
        self.run_until(self.world.lasting_until)?;
        let healed = self.world.now;
        let bound = u64::try_from(self.world.settings.calm.as_nanos()).unwrap_or(0);
        let mut missing = Some("nobody has looked".to_owned());
        while let Some(what) = missing {
            if self.world.now > healed + bound {
                return Err(broken("I13 convergence", what));
            }
            self.run_until(self.world.now + LOOK)?;
            missing = i13_converges::missing(&self.world);
        }
        self.healed_in = Duration::from_nanos(self.world.now - healed);
        Ok(())
    }

    /// Checks that the recovered and balanced cluster stays as it is.
    fn rest(&mut self) -> Result<(), Broken> {
        let (rest, migrations) = (self.world.now + 8 * LOOK, self.counts.migrations);
        self.run_until(rest)?;
        if self.counts.migrations > migrations {
            return Err(broken("I20 even", "the fleet was even, and then a region moved".to_owned()));
        }
        if let Some(what) = i22_copies_converge::missing(&self.world) {
            return Err(broken(
                i22_copies_converge::NAME,
                format!("all copies were in place, and then {what}"),
            ));
        }
        match i13_converges::missing(&self.world) {
            None => Ok(()),
            Some(what) => Err(broken("I13 convergence", format!("all was well, and then {what}"))),
        }
    }

    /// Waits until every region has its wanted followers, all warm.
    fn place_copies(&mut self) -> Result<(), Broken> {
        let deadline = self.world.now + nanos(COPIES_TIMEOUT);
        while let Some(what) = i22_copies_converge::missing(&self.world) {
            if self.world.now > deadline {
                return Err(broken(i22_copies_converge::NAME, what));
            }
            self.run_until(self.world.now + LOOK)?;
        }
        Ok(())
    }

    /// Waits until the fleet is even, the brake has held nothing and no migration has ended for two rounds, and the
    /// followers are in place.
    fn balance(&mut self) -> Result<(), Broken> {
        let deadline = self.world.now + nanos(BALANCE_TIMEOUT);
        loop {
            let (next, migrations) = (self.world.now + nanos(2 * ROUND), self.counts.migrations);
            let braked = self.world.desk.is_braked().then(|| "the brake holds balancing".to_owned());
            self.run_until(next)?;
            let moving =
                (self.counts.migrations > migrations).then(|| "regions keep moving".to_owned()).or(braked);
            let missing =
                i20_even::missing(&self.world).or(moving).or_else(|| i13_converges::missing(&self.world));
            match missing.or_else(|| i22_copies_converge::missing(&self.world)) {
                None => return Ok(()),
                Some(what) if self.world.now > deadline => return Err(broken("I20 even", what)),
                Some(_) => {}
            }
        }
    }

    /// Advances the world to `time`, in nanoseconds since the start of the run.
    fn run_until(&mut self, time: u64) -> Result<(), Broken> {
        while self.world.now < time {
            self.tick()?;
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), Broken> {
        self.world.tick();
        if let Some(what) = take_panic() {
            return Err(broken(PANICKED, what));
        }
        let (commits, grants) = self.world.news();
        let moment = Moment { world: &self.world, commits: &commits, grants: &grants };
        self.counts.look(&moment);
        for invariant in &mut self.invariants {
            invariant.look(&moment).map_err(|what| broken(invariant.name(), what))?;
        }
        self.count_pairs();
        Ok(())
    }

    /// Counts each overlap of a fault and an operator command, once when it begins.
    fn count_pairs(&mut self) {
        let open = self.world.desk.open.lock();
        if open.is_empty() {
            self.together.clear();
            return;
        }
        let active = self.world.active();
        let pairs = active.iter().flat_map(|fault| open.iter().map(|operation| (*fault, *operation)));
        let now: BTreeSet<(Fault, Operation)> = pairs.collect();
        for pair in now.difference(&self.together) {
            *self.matrix.entry(*pair).or_default() += 1;
        }
        self.together = now;
    }
}

/// Returns the first faults of a seed. The next seed continues in [`Fault::ALL`] where this one stops.
fn rotated_faults(seed: u64) -> impl ExactSizeIterator<Item = Fault> {
    let first = (seed % Fault::ALL.len() as u64) as usize * ROTATED_FAULTS;
    (first..first + ROTATED_FAULTS).map(|index| Fault::ALL[index % Fault::ALL.len()])
}

pub(crate) fn broken(invariant: &str, what: String) -> Broken {
    Broken { invariant: invariant.to_owned(), what }
}
