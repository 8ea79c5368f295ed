//! Rounds of regions as figures and as rows of a table, each beside its target.
//!
//! A target on time is met or missed; that decides nothing. What decides is safety: [`Safety::holds`].
//!
//! | Column | Meaning |
//! | --- | --- |
//! | regions, gap | The number of measured regions in all rounds, and percentiles of their gaps |
//! | worst of a round | Percentiles of each round's longest gap |
//! | over after | From the fault until every affected region is writable on another datanode |
//! | unfinished | Procedures that did not end within 90 s after the leader was killed |
//! | store findings | Inconsistencies in the metadata |
//! | moved | Regions that moved although the fault did not affect them |
//! | said | An additional result, which depends on the fault |
//!
//! | Fault | said | Other columns |
//! | --- | --- | --- |
//! | `region-stop`, `region-rolling-restart` | The longest gap in a control period. It is never subtracted | |
//! | `region-drain` | The leader's first estimate of the drain's duration | *over after* ends with the drain |
//! | `region-half-blackhole` | The leader's reason for postponing the failovers | *over after* starts when the network heals |
//! | `region-fenced-hang`, `region-fenced-cut` | The puts that the replaced datanode rejected | |
//! | `region-fenced-load` | The regions that moved, and the most moves of one | *moved* counts all regions that moved |
//! | `region-outage` | The longest gaps between puts and between reads in each phase | *over after* spans both outages |

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::machine;
use metasrv_tests::workload::route_watch::RouteFigures;

use super::RegionFault;
use super::round::{Measured, Rounds};
use crate::order::Kind as _;
use crate::report::{as_figure, count, millis, percentile};

/// A region's lease, as it is by default.
const LEASE_MS: u64 = 5_000;

/// TTL of a leader's lease, as it is by default.
const TTL_MS: u64 = 5_000;

/// What must be nothing at all, over all rounds of a run.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Safety {
    /// Two processes may have written to one region at the same time.
    pub overlapping_writers: usize,
    /// Writes of an older epoch that a storage accepted after a newer one had opened the region.
    pub older_epoch_accepted: usize,
    /// Acknowledged puts that are not there.
    pub lost_puts: usize,
    /// Strict reads that missed a put which was acknowledged before they began.
    pub stale_reads: usize,
    /// Procedures that neither finished nor were undone.
    pub procedures_unfinished: usize,
    /// What checks of the store found.
    pub findings: usize,
    /// Changes of routes that a frontend never saw, and times that one was led back.
    pub routes_missed: usize,
    /// Writes that the datanodes noted.
    pub writes: u64,
    /// Strict reads that succeeded.
    pub reads: u64,
    /// Changes of routes that were committed.
    pub route_changes: usize,
    /// From the commit of a change until a frontend saw it: of a hundred, one took longer. The worst world.
    pub route_p99: Duration,
}

impl Safety {
    /// Whether it does hold.
    pub fn holds(&self) -> bool {
        let wrong = [self.overlapping_writers, self.lost_puts, self.procedures_unfinished, self.findings];
        let by_epoch = [self.older_epoch_accepted, self.stale_reads];
        wrong == [0; 4] && by_epoch == [0; 2] && self.routes_missed == 0
    }

    /// What the frontends saw in one world.
    pub fn add_routes(&mut self, seen: &RouteFigures) {
        let went_back = usize::try_from(seen.went_back).unwrap_or(usize::MAX);
        self.routes_missed += seen.unseen.len().saturating_add(went_back);
        self.route_changes += seen.commits;
        self.route_p99 = self.route_p99.max(seen.p99);
    }
}

/// A row of the table; its cells are as in [`COLUMNS`].
pub type Row = crate::report::matrix::Row<RegionFault>;

/// The table's head. Times in milliseconds.
pub const COLUMNS: [&str; 13] = [
    "fault",
    "build",
    "rounds",
    "regions",
    "gap p50 / p99 / max",
    "worst of a round p50 / p99",
    "over after p50 / max",
    "unfinished",
    "store findings",
    "moved",
    "said",
    "target",
    "met",
];

fn gaps(rounds: &[Measured]) -> Vec<Duration> {
    rounds.iter().flat_map(|round| round.gaps.iter().copied()).collect()
}

/// The longest gap of each round: a fault is over when the last of its regions is.
fn worst(rounds: &[Measured]) -> Vec<Duration> {
    rounds.iter().map(Measured::worst).collect()
}

/// A target in words, and whether these rounds meet it.
pub fn target(fault: RegionFault, rounds: &[Measured]) -> (&'static str, bool) {
    let within = |limit: u64| {
        rounds.iter().all(|round| !round.gaps.is_empty())
            && percentile(&worst(rounds), 99) <= Duration::from_millis(limit)
    };
    // A wrong suspicion may move a region.
    let stays = fault == RegionFault::FencedLoad || rounds.iter().all(|round| round.moved == 0);
    let whole = rounds.iter().all(|round| round.unfinished == 0 && round.findings.is_empty());
    let said = rounds.iter().all(|round| round.said.is_some());
    let (text, met) = match fault {
        RegionFault::WorkerKill => ("worst p99 ≤ 500", within(500)),
        RegionFault::LeaseKill | RegionFault::LeaseCut => {
            ("worst p99 ≤ lease + 1,500", within(LEASE_MS + 1_500))
        }
        RegionFault::LeaseKillWithLeader => {
            ("worst p99 ≤ lease + TTL + 1,000", within(LEASE_MS + TTL_MS + 1_000))
        }
        RegionFault::Migrate => ("p99 ≤ 50", within(50)),
        RegionFault::Stop | RegionFault::RollingRestart => ("worst p99 ≤ 50", within(50)),
        RegionFault::Drain => ("no gap above 50; says how long it takes", within(50) && said),
        RegionFault::ProcedureLeaderKill => ("none unfinished; nothing found in the store", true),
        RegionFault::NodeKill => ("worst p99 ≤ 500", within(500)),
        RegionFault::NodeAndLeaderKill => ("worst p99 ≤ 1,500", within(1_500)),
        RegionFault::FencedHang | RegionFault::FencedCut => ("worst p99 ≤ 1,000", within(1_000)),
        RegionFault::FencedLoad => ("each region moves at most once a minute; no put lost", {
            rounds.iter().all(|round| round.moved_again == 0 && round.lost.is_empty())
        }),
        RegionFault::Outage => ("no gap 50 longer than without the outage", {
            let most = Duration::from_millis(50);
            rounds.iter().all(|round| !round.gaps.is_empty() && round.added().max(round.read_gap) <= most)
        }),
        RegionFault::HalfBlackhole => ("the brake holds and says why; none moved", said),
    };
    (text, met && stays && whole)
}

/// The rows, in the order of faults.
pub fn rows(rounds: &Rounds) -> Vec<Row> {
    let build = machine::build();
    rounds.iter().map(|(fault, rounds)| row(*fault, rounds, &build)).collect()
}

fn row(fault: RegionFault, rounds: &[Measured], build: &str) -> Row {
    let (gaps, worst) = (gaps(rounds), worst(rounds));
    let took: Vec<Duration> = rounds.iter().map(|round| round.took).collect();
    let (target, met) = target(fault, rounds);
    let sum = |value: fn(&Measured) -> usize| rounds.iter().map(value).sum::<usize>().to_string();
    let of = |values: &[Duration], percent| millis(percentile(values, percent));
    let cells = vec![
        fault.name().to_owned(),
        build.to_owned(),
        rounds.len().to_string(),
        gaps.len().to_string(),
        format!("{} / {} / {}", of(&gaps, 50), of(&gaps, 99), of(&gaps, 100)),
        format!("{} / {}", of(&worst, 50), of(&worst, 99)),
        format!("{} / {}", of(&took, 50), of(&took, 100)),
        sum(|round| round.unfinished),
        sum(|round| round.findings.len()),
        sum(|round| round.moved),
        said(rounds).unwrap_or_else(|| "–".to_owned()),
        target.to_owned(),
        if met { "yes" } else { "no" }.to_owned(),
    ];
    Row { fault, cells, met }
}

/// The control, in the form of the figure that it stands beside; without one, the first thing that was said.
fn said(rounds: &[Measured]) -> Option<String> {
    let controls: Vec<Duration> = rounds.iter().filter_map(|round| round.control).collect();
    if controls.is_empty() {
        return rounds.iter().find_map(|round| round.said.clone());
    }
    let [p50, p99] = [50, 99].map(|percent| millis(percentile(&controls, percent)));
    Some(format!("worst of a round without a fault {p50} / {p99}"))
}

/// Prints and keeps the figures of those faults that were tried.
pub fn figures(rounds: &Rounds, safety: &Safety) -> Figures {
    let mut figures = Figures::default();
    let of = |faults: &[RegionFault]| -> Vec<Measured> {
        faults.iter().filter_map(|fault| rounds.get(fault)).flatten().cloned().collect()
    };
    let mut p99 = |name: &str, values: &[Duration]| {
        if !values.is_empty() {
            figures.add(name, as_figure(percentile(values, 99)), "ms");
        }
    };
    p99("failover_supervised_p99_ms", &worst(&of(&[RegionFault::WorkerKill])));
    p99("failover_lease_p99_ms", &worst(&of(&[RegionFault::LeaseKill, RegionFault::LeaseCut])));
    p99("failover_with_leader_p99_ms", &worst(&of(&[RegionFault::LeaseKillWithLeader])));
    p99("migration_write_gap_p99_ms", &gaps(&of(&[RegionFault::Migrate])));
    p99("drain_write_gap_p99_ms", &gaps(&of(&[RegionFault::Drain])));
    p99("stop_gap_p99_ms", &worst(&of(&[RegionFault::Stop])));
    p99("rolling_restart_gap_p99_ms", &worst(&of(&[RegionFault::RollingRestart])));
    p99("failover_fenced_p99_ms", &worst(&of(&[RegionFault::NodeKill])));
    p99("failover_fenced_with_leader_p99_ms", &worst(&of(&[RegionFault::NodeAndLeaderKill])));
    p99("failover_fenced_hang_p99_ms", &worst(&of(&[RegionFault::FencedHang, RegionFault::FencedCut])));
    let outages = of(&[RegionFault::Outage]);
    if let Some(longest) = outages.iter().map(Measured::added).max() {
        figures.add("outage_write_gap_max_ms", as_figure(longest), "ms");
    }
    if let Some(longest) = outages.iter().map(|round| round.read_gap).max() {
        figures.add("outage_read_gap_max_ms", as_figure(longest), "ms");
    }
    if let Some(most) = of(&[RegionFault::FencedLoad]).iter().map(|round| round.moved).max() {
        figures.add("fenced_load_moved_max", count(most), "regions");
    }
    if safety.route_changes > 0 {
        figures.add("route_watch_p99_ms", as_figure(safety.route_p99), "ms");
    }
    figures.add("chaos_faults", count(rounds.len()), "faults");
    figures.add("chaos_rounds", count(rounds.values().map(Vec::len).sum::<usize>()), "rounds");
    figures.add("procedures_unfinished", count(safety.procedures_unfinished), "procedures");
    figures.add("overlapping_writers", count(safety.overlapping_writers), "pairs");
    figures.add("older_epoch_accepted", count(safety.older_epoch_accepted), "writes");
    figures.add("lost_puts", count(safety.lost_puts), "puts");
    figures.add("stale_reads", count(safety.stale_reads), "reads");
    figures
}
