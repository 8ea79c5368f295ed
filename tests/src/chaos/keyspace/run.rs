//! `make chaos FAULT=keyspace-…`: all rounds, in one world, and what came out.

use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig, Role};
use metasrv_proto::admin::CreateKeyspaceRequest;

use super::fault::KeyspaceFault;
use super::round::{self, Change, NAME, REGIONS, bound, halves, settle};
use super::writer::Writers;
use crate::chaos::frame::{RoundOutcome, format_ms, run_rounds};
use crate::chaos::order::Kind;
use crate::chaos::region::world::{RegionWorld, Setup};
use crate::chaos::summary::{as_figure, count, percentile};
use crate::figures::Figures;

type Order = crate::chaos::order::Order<KeyspaceFault>;

/// The keyspace is there, and its router, within so long.
const READY: Duration = Duration::from_secs(20);

/// What must be nothing at all.
#[derive(Default)]
struct Safety {
    lost: Vec<String>,
    double: Vec<String>,
    findings: Vec<String>,
}

/// Runs it all, prints what came out; says whether safety held and everything recovered.
pub async fn run(order: &Order) -> (Figures, bool) {
    let mut figures = Figures::default();
    match run_all(order, &mut figures).await {
        Ok(Safety { lost, double, findings }) => {
            for wrong in lost.iter().chain(&double).chain(&findings) {
                println!("{wrong}");
            }
            figures.add("keyspace_lost_puts", count(lost.len()), "puts");
            figures.add("keyspace_double_writers", count(double.len()), "changes");
            figures.add("keyspace_findings", count(findings.len()), "findings");
            (figures, lost.is_empty() && double.is_empty() && findings.is_empty())
        }
        Err(why) => {
            eprintln!("error: {why}");
            (figures, false)
        }
    }
}

async fn run_all(order: &Order, figures: &mut Figures) -> Result<Safety, String> {
    let mut world =
        RegionWorld::start(order.scale(), Setup { quick: order.quick, ..Setup::default() }).await?;
    let client = MetaClient::try_new(MetaClientConfig::new(world.servers.addrs(), Role::Frontend, 0));
    let client = client.map_err(|error| error.to_string())?;
    let bounds = (1..REGIONS).map(|region| bound(region).into_bytes()).collect();
    let request = CreateKeyspaceRequest { name: NAME.to_owned(), bounds, ..CreateKeyspaceRequest::default() };
    client.keyspaces().create(request).await.map_err(|error| error.to_string())?;
    let router = client.keyspace(NAME, READY).await.map_err(|error| error.to_string())?;
    let writers = Writers::start(router, (0..REGIONS).flat_map(halves));
    for region in 0..REGIONS {
        settle(&writers, region).await?;
    }
    let mut changes = Vec::new();
    for fault in &order.faults {
        let (mut gaps, mut longest) = (Vec::new(), Duration::ZERO);
        let rounds = order.rounds_of(*fault);
        run_rounds(order, *fault, &mut world, async |world, round| {
            let measured = round::run(world, &client, &writers, round.fault, round.number).await?;
            gaps.push(measured.gap);
            longest = longest.max(measured.took);
            changes.extend(measured.change);
            Ok(RoundOutcome::Counted)
        })
        .await?;
        let of = |percent| percentile(&gaps, percent).as_secs_f64() * 1e3;
        println!(
            "{}: {rounds} rounds, gap {:.1} / {:.1} / {:.1} ms (p50 / p99 / longest), over after {} at most",
            fault.name(),
            of(50),
            of(99),
            of(100),
            format_ms(longest)
        );
        let name = match fault {
            KeyspaceFault::Split => "split_gap_p99_ms",
            KeyspaceFault::Merge => "merge_gap_p99_ms",
            KeyspaceFault::LeaderKill => "split_with_leader_gap_max_ms",
            KeyspaceFault::NodeKill => "split_with_node_gap_max_ms",
        };
        let percent = if matches!(fault, KeyspaceFault::Split | KeyspaceFault::Merge) { 99 } else { 100 };
        figures.add(name, as_figure(percentile(&gaps, percent)), "ms");
    }
    let findings = world.findings().await?;
    let lost = writers.check().await?;
    world.read_intervals()?;
    let both = |change: &Change| {
        let pairs =
            change.before.iter().flat_map(|before| change.after.iter().map(move |after| (*before, *after)));
        let late = pairs.map(|(before, after)| world.intervals.accepted_after(before, after)).sum::<usize>();
        (late > 0).then(|| {
            format!("{late} writes under {:?} were accepted after {:?}", change.before, change.after)
        })
    };
    let mut double: Vec<String> = changes.iter().filter_map(both).collect();
    double.extend(world.intervals.overlapping());
    double.extend(world.intervals.accepted_late().1);
    Ok(Safety { lost, double, findings })
}
