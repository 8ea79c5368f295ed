//! The parts `silence` and `lossy`: how soon the leader suspects one of a thousand datanodes on the SDK, and that bad datagrams cost nothing.

use std::time::Duration;

use tokio::time::sleep;

use super::rate::median;
use super::{Goal, count, judge, millis};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::load::lane::{fleet, metric};
use metasrv_tests::lossy::{Link, LossyNode};
use metasrv_tests::process::Process;
use metasrv_tests::wait::{now, within};

const LIMIT: Duration = Duration::from_secs(60);

/// Measures the leader's processor time under a healthy fleet, as the median of five rounds.
async fn measure_default_cost(cluster: &Cluster, figures: &mut Figures) {
    let length = Duration::from_millis(if figures.of_a_quick_run { 200 } else { 4_000 });
    let leader = cluster.replicas[0].process();
    let (mut percents, mut rates) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        let (datagrams, cpu, began) = (metric(cluster, "datagrams_total").await, leader.cpu_time(), now());
        sleep(length).await;
        let took = now().since(began);
        percents.push((leader.cpu_time() - cpu).div_duration_f64(took) * 100.0);
        rates.push((metric(cluster, "datagrams_total").await - datagrams) / took.as_secs_f64());
    }
    figures.add("default_fleet_cpu_percent", median(percents), "%");
    figures.add("default_fleet_datagrams_per_s", median(rates).round(), "1/s");
}

/// One datanode after another falls silent, while other programs keep half of the processors busy.
pub async fn silence(figures: &mut Figures) {
    let (size, rounds) = if figures.of_a_quick_run { (10, 1) } else { (1_000, 100) };
    let (cluster, nodes) = fleet(size).await;
    println!("{size} datanodes on the SDK with default settings, which send heartbeats and datagrams:");
    measure_default_cost(&cluster, figures).await;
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
pub async fn lossy(figures: &mut Figures) {
    let (size, seconds) = if figures.of_a_quick_run { (10, 1) } else { (1_000, 600) };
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
