//! Rounds as figures and as rows of a table, each beside its target.
//!
//! A target on time is met or missed; that decides nothing. What decides is safety: [`Safety::holds`].
//!
//! | Column | Meaning |
//! | --- | --- |
//! | longest gap | The longest time between two accepted heartbeats of one datanode |
//! | gap − interval | That gap minus the heartbeat interval of 1,000 ms |
//! | gap while the replica returns | The longest gap after the replica's restart, which *longest gap* excludes |
//! | serving | From the fault until a new leader first grants a lease |
//! | leaderless | From the old leader's last accepted heartbeat to the new leader's first |
//! | leased again | From etcd's first write after a lost quorum until every region has a lease |
//! | read-only | Regions that lost the right to write, in the worst round |
//! | moved, leader changes | Regions that moved or disappeared, and new leaders, over all rounds |
//! | stolen | The share of processor time that the host gave to other virtual machines |
//! | refused by the fence | Rounds in which etcd rejected a write of the replaced leader. A low count is harmless |
//!
//! For `etcd-quorum-loss`, *serving* includes the 30 s without a quorum. *Leaderless* is not a useful measure if the old leader
//! keeps running, because that leader may answer heartbeats until its successor starts.
//!
//! A round is *calm* if at most 10% was stolen. For the faults of [`Fault::is_fine`], the run repeats a round that is not calm,
//! up to twice the requested rounds. If any round is calm, *longest gap*, *serving* and *leaderless* use only the calm rounds.

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::machine;

use super::Fault;
use super::round::{Measured, Rounds};
use super::trial::INTERVAL;
use crate::order::Kind as _;
use crate::report::{as_figure, count, millis, percentile};

/// What must be nothing at all, over all rounds of a run.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Safety {
    /// See `ledger.rs`.
    pub double_leader_instants: u64,
    /// Acknowledged changes that are not there, and unknown ones that are there more than once.
    pub lost_writes: usize,
    /// Regions that changed nodes.
    pub moved: usize,
    /// Grants of a deposed leader within its own deadline. Not a violation; see `ledger.rs`.
    pub overlapping: u64,
    /// How long after its successor's first grant one of them was asked for.
    pub longest_overlap: Duration,
    /// Regions that the client was told to be created.
    pub acknowledged: usize,
    /// Calls of the client with an unknown outcome.
    pub unknown: usize,
}

impl Safety {
    /// Whether it does hold.
    pub fn holds(&self) -> bool {
        self.double_leader_instants == 0 && self.lost_writes == 0 && self.moved == 0
    }
}

/// A row of the table; its cells are as in [`COLUMNS`].
pub type Row = crate::report::matrix::Row<Fault>;

/// The table's head. Times in milliseconds.
pub const COLUMNS: [&str; 16] = [
    "fault",
    "build",
    "rounds",
    "longest gap p50 / p99 / max",
    "gap − interval p50 / p99",
    "gap while the replica returns max",
    "serving p99 / max",
    "leaderless p99",
    "leased again max",
    "read-only",
    "moved",
    "leader changes",
    "stolen p50 / max",
    "refused by the fence",
    "target",
    "met",
];

/// Those whose times count: the calm ones, where there are any.
fn calm(rounds: &[Measured]) -> Vec<&Measured> {
    let calm: Vec<_> = rounds.iter().filter(|round| round.is_calm()).collect();
    if calm.is_empty() { rounds.iter().collect() } else { calm }
}

/// One number for each round that counts and in which there is one.
fn values(rounds: &[Measured], value: impl Fn(&Measured) -> Option<Duration>) -> Vec<Duration> {
    calm(rounds).into_iter().filter_map(value).collect()
}

fn most(rounds: &[Measured], value: impl Fn(&Measured) -> Option<Duration>) -> Option<Duration> {
    rounds.iter().filter_map(value).max()
}

fn serving(rounds: &[Measured]) -> Vec<Duration> {
    values(rounds, |round| round.serving)
}

fn gaps(rounds: &[Measured]) -> Vec<Duration> {
    values(rounds, |round| Some(round.gap))
}

/// A target in words, and whether these rounds meet it.
pub fn target(fault: Fault, rounds: &[Measured]) -> (&'static str, bool) {
    let gap =
        |percent, over: u64| percentile(&gaps(rounds), percent) <= INTERVAL + Duration::from_millis(over);
    let serves = |percent, limit: u64| {
        serving(rounds).len() == calm(rounds).len()
            && percentile(&serving(rounds), percent) <= Duration::from_millis(limit)
    };
    let leaderless = values(rounds, |round| round.leaderless);
    let hands_over =
        percentile(&leaderless, 99) <= Duration::from_millis(20) && leaderless.len() == calm(rounds).len();
    let changes: usize = rounds.iter().map(|round| round.leader_changes).sum();
    let untouched = rounds.iter().all(|round| round.read_only == 0);
    let stays = changes == 0 && untouched;
    match fault {
        Fault::LeaderKill => (
            "gap p50 ≤ interval + 50, p99 ≤ interval + 250; serving p99 ≤ 50; none read-only",
            gap(50, 50) && gap(99, 250) && serves(99, 50) && untouched,
        ),
        Fault::LeaderTerm | Fault::LeaderTransfer => (
            "gap ≤ interval + 100; leaderless p99 ≤ 20; none read-only",
            gap(100, 100) && hands_over && untouched,
        ),
        Fault::LeaderHang
        | Fault::LeaderBlackhole
        | Fault::LeaderBlackholeIn
        | Fault::LeaderBlackholeOut
        | Fault::LeaderBlocked => {
            ("serving ≤ 1,500; one change", serves(100, 1_500) && changes == rounds.len())
        }
        Fault::LeaderConnections
        | Fault::EtcdLeaderKill
        | Fault::EtcdMemberBlackhole
        | Fault::EtcdLeaderBlackhole => ("no change of leader; none read-only", stays),
        Fault::EtcdAndLeaderKill => ("serving ≤ 3,500", serves(100, 3_500)),
        Fault::EtcdQuorumLoss => {
            let again = most(rounds, |round| round.leased_again);
            ("leased again ≤ 2,000; none moved", again.is_some_and(|again| again <= Duration::from_secs(2)))
        }
        Fault::EtcdNospace => (
            "heartbeats go on: none read-only; takeover works",
            serving(rounds).len() == rounds.len() && untouched,
        ),
    }
}

/// The rows, in the order of faults.
pub fn rows(rounds: &Rounds) -> Vec<Row> {
    let build = machine::build();
    rounds.iter().map(|(fault, rounds)| row(*fault, rounds, &build)).collect()
}

fn row(fault: Fault, rounds: &[Measured], build: &str) -> Row {
    let gaps = gaps(rounds);
    let serving = serving(rounds);
    let leaderless = values(rounds, |round| round.leaderless);
    let over = |percent| millis(percentile(&gaps, percent).saturating_sub(INTERVAL));
    let some = |values: &[Duration], text: String| if values.is_empty() { "–".to_owned() } else { text };
    let (target, met) = target(fault, rounds);
    let refused = rounds.iter().filter(|round| round.refused).count();
    let cells = vec![
        fault.name().to_owned(),
        build.to_owned(),
        how_many(rounds),
        format!(
            "{} / {} / {}",
            millis(percentile(&gaps, 50)),
            millis(percentile(&gaps, 99)),
            millis(percentile(&gaps, 100))
        ),
        format!("{} / {}", over(50), over(99)),
        most(rounds, |round| round.returning).map_or("–".to_owned(), millis),
        some(
            &serving,
            format!("{} / {}", millis(percentile(&serving, 99)), millis(percentile(&serving, 100))),
        ),
        some(&leaderless, millis(percentile(&leaderless, 99))),
        most(rounds, |round| round.leased_again).map_or("–".to_owned(), millis),
        rounds.iter().map(|round| round.read_only).max().unwrap_or(0).to_string(),
        rounds.iter().map(|round| round.moved).sum::<usize>().to_string(),
        rounds.iter().map(|round| round.leader_changes).sum::<usize>().to_string(),
        stolen(rounds),
        if fault.deposes_the_living() { format!("{refused} of {}", rounds.len()) } else { "–".to_owned() },
        target.to_owned(),
        if met { "yes" } else { "no" }.to_owned(),
    ];
    Row { fault, cells, met }
}

/// How many rounds there were, and where some were disturbed, how many were not.
fn how_many(rounds: &[Measured]) -> String {
    match (rounds.len(), rounds.iter().filter(|round| round.is_calm()).count()) {
        (all, calm) if all == calm => all.to_string(),
        (all, calm) => format!("{all}, {calm} calm"),
    }
}

/// What the host gave to others: the median of the rounds, and the most.
fn stolen(rounds: &[Measured]) -> String {
    let mut stolen: Vec<u64> = rounds.iter().map(|round| round.stolen).collect();
    stolen.sort_unstable();
    let [median, most] = [stolen.get(stolen.len().saturating_sub(1) / 2), stolen.last()]
        .map(|percent| percent.copied().unwrap_or_default());
    format!("{median} / {most} %")
}

/// Prints and keeps the figures of those faults that were tried.
pub fn figures(rounds: &Rounds, safety: &Safety) -> Figures {
    let mut figures = Figures::default();
    let none = Vec::new();
    let of = |fault: Fault| rounds.get(&fault).unwrap_or(&none);
    let mut time = |name: &str, of: &[Measured], duration: Duration| {
        if !of.is_empty() {
            figures.add(name, as_figure(duration), "ms");
        }
    };
    let longest = |rounds: &[Measured]| percentile(&serving(rounds), 100);
    let kill = of(Fault::LeaderKill);
    time("leader_kill_gap_p50_ms", kill, percentile(&gaps(kill), 50));
    time("leader_kill_gap_p99_ms", kill, percentile(&gaps(kill), 99));
    time("leader_kill_serving_p99_ms", kill, percentile(&serving(kill), 99));
    time("leader_kill_return_gap_max_ms", kill, most(kill, |round| round.returning).unwrap_or_default());
    let connections = of(Fault::LeaderConnections);
    time("connections_lost_gap_p50_ms", connections, percentile(&gaps(connections), 50));
    let term = of(Fault::LeaderTerm);
    time("leader_term_gap_p99_ms", term, percentile(&gaps(term), 99));
    let transfer = of(Fault::LeaderTransfer);
    let leaderless = values(transfer, |round| round.leaderless);
    time("transfer_leaderless_p99_ms", transfer, percentile(&leaderless, 99));
    time("leader_hang_serving_max_ms", of(Fault::LeaderHang), longest(of(Fault::LeaderHang)));
    let holes = [Fault::LeaderBlackhole, Fault::LeaderBlackholeIn, Fault::LeaderBlackholeOut];
    let holes: Vec<Measured> = holes.into_iter().flat_map(|fault| of(fault).iter().cloned()).collect();
    time("leader_blackhole_serving_max_ms", &holes, longest(&holes));
    time("leader_blocked_serving_max_ms", of(Fault::LeaderBlocked), longest(of(Fault::LeaderBlocked)));
    let both = of(Fault::EtcdAndLeaderKill);
    time("etcd_and_leader_serving_max_ms", both, longest(both));
    let quorum = of(Fault::EtcdQuorumLoss);
    let again = most(quorum, |round| round.leased_again).unwrap_or_default();
    time("etcd_quorum_loss_leased_again_ms", quorum, again);
    if !quorum.is_empty() {
        let moved: usize = quorum.iter().map(|round| round.moved).sum();
        figures.add("etcd_quorum_loss_regions_moved", count(moved), "regions");
    }
    let faults = [Fault::EtcdLeaderKill, Fault::EtcdMemberBlackhole, Fault::EtcdLeaderBlackhole];
    let faults: Vec<&Measured> = faults.into_iter().flat_map(of).collect();
    if !faults.is_empty() {
        let changes: usize = faults.iter().map(|round| round.leader_changes).sum();
        figures.add("etcd_fault_leader_changes", count(changes), "changes");
    }
    figures.add("chaos_faults", count(rounds.len()), "faults");
    figures.add("chaos_rounds", count(rounds.values().map(Vec::len).sum::<usize>()), "rounds");
    figures.add("overlapping_grants", count(safety.overlapping), "grants");
    figures.add("double_leader_instants", count(safety.double_leader_instants), "grants");
    figures.add("lost_writes", count(safety.lost_writes), "writes");
    figures
}
