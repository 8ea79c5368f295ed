//! The parts `silence` and `lossy`: how soon the leader suspects one of a thousand datanodes on the SDK, and that bad datagrams cost nothing.

use std::time::Duration;

use tokio::time::sleep;

use super::{Goal, Size, count, judge, millis};
use metasrv_tests::figures::Figures;
use metasrv_tests::load::lane::{fleet, metric};
use metasrv_tests::lossy::{Link, LossyNode};
use metasrv_tests::process::Process;
use metasrv_tests::wait::{now, within};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns the number of datanodes: that of `size`, but at most the 1,000 that get the lane's full pace.
fn fleet_size(size: Size, figures: &Figures) -> u32 {
    if figures.of_a_quick_run { 10 } else { u32::try_from(size.nodes).unwrap_or(u32::MAX).min(1_000) }
}

/// One datanode after another falls silent, while other programs keep half of the processors busy.
pub async fn silence(size: Size, figures: &mut Figures) {
    let size = fleet_size(size, figures);
    let rounds = if figures.of_a_quick_run { 1 } else { size.min(100) as usize };
    let (cluster, nodes) = fleet(size).await;
    println!(
        "{size} datanodes, of which {rounds} fall silent one after another: until the leader suspects it:"
    );
    let half = std::thread::available_parallelism().map_or(1, |cores| cores.get() / 2);
    let spin = |number| {
        Process::start(
            &format!("busy-{number}"),
            "/bin/sh".as_ref(),
            ["-c", "while :; do :; done"],
            cluster.directory(),
        )
    };
    let _busy: Vec<Process> = (0..if figures.of_a_quick_run { 0 } else { half }).map(spin).collect();
    let (mut times, first) = (Vec::new(), metric(&cluster, "suspicions_total").await);
    for node in nodes.iter().take(rounds) {
        let (before, began) = (metric(&cluster, "suspicions_total").await, now());
        node.link.send_replace(Link::Silent);
        within(LIMIT, "a suspicion", async {
            while metric(&cluster, "suspicions_total").await == before {
                sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        times.push(now().since(began));
        node.link.send_replace(Link::Clear);
    }
    times.sort_unstable();
    judge(
        figures,
        "silence_noticed_ms",
        millis(times[(rounds * 99).div_ceil(100) - 1]),
        "ms",
        Goal::AtMost(700.0),
    );
    figures.add(
        "silence_false_suspicions",
        metric(&cluster, "suspicions_total").await - first - count(rounds as u64),
        "suspicions",
    );
}

/// All datagrams are lost, overtaken and delayed at random.
pub async fn lossy(size: Size, figures: &mut Figures) {
    let (size, seconds) = (fleet_size(size, figures), if figures.of_a_quick_run { 1 } else { 600 });
    println!(
        "{size} datanodes for {seconds} s; 1 % of the datagrams are lost, 5 % overtaken, and all up to 20 ms late:"
    );
    let (cluster, nodes) = fleet(size).await;
    for node in &nodes {
        node.link.send_replace(Link::Lossy);
    }
    sleep(Duration::from_secs(seconds)).await;
    let moved =
        cluster.regions(0).await.expect("the regions").iter().filter(|region| region.epoch > 1).count();
    judge(
        figures,
        "lossy_missed_leases",
        count(nodes.iter().map(LossyNode::missed_leases).sum()),
        "leases",
        Goal::AtMost(0.0),
    );
    judge(figures, "lossy_moved_regions", count(moved as u64), "regions", Goal::AtMost(0.0));
    for name in ["datagrams", "questions", "suspicions"] {
        figures.add(&format!("lossy_{name}"), metric(&cluster, &format!("{name}_total")).await, name);
    }
}
