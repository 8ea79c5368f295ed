//! The memory of two sidecars under crowds of slow and idle clients, and the harm to the clients beside them.

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::sidecar::crowd::{Crowd, Harm, Node, Scene, with_small_packets};
use tokio::time::sleep;

use crate::limits::make_room;
use crate::{Goal, Size, count, judge};

const CROWDS: [(Crowd, usize); 4] = [
    (Crowd::StopsReading, 2_000),
    (Crowd::UploadsSlowly, 2_000),
    (Crowd::Idles, 5_000),
    (Crowd::WaitsForOneKey, 2_000),
];

/// Time from the end of the last crowd until the sidecars are measured again.
const REST: Duration = Duration::from_secs(60);

/// Returns each sidecar's memory and descriptors.
fn usage(scene: &Scene) -> Vec<[f64; 2]> {
    let of = |node: &Node| [count(node.sidecar.process.memory_bytes()), count(node.descriptors() as u64)];
    scene.nodes.iter().map(of).collect()
}

/// Sends each crowd through the sidecar that owns nothing, and then all through each. Also returns the highest ratios
/// of memory and of descriptors to those before.
async fn measure(size: Size, is_quick: bool, descriptors: Option<u32>) -> (Harm, [f64; 2]) {
    let mut scene = Scene::start(descriptors).await;
    scene.add_bystanders().await;
    sleep(size.round * 2).await;
    let before = usage(&scene);
    for (node, crowds) in CROWDS.chunks(1).map(|alone| (1, alone)).chain([(1, &CROWDS[..]), (0, &CROWDS[..])])
    {
        let addr = &scene.nodes[node].public;
        let gather =
            |(crowd, clients): &(Crowd, usize)| crowd.gather(addr, clients / if is_quick { 50 } else { 1 });
        let clients: Vec<_> = crowds.iter().map(gather).collect();
        sleep(size.round * 2).await;
        let mib: Vec<_> =
            usage(&scene).iter().map(|[memory, _]| (memory / f64::from(1 << 20)).round()).collect();
        println!("  {descriptors:?} descriptors, {crowds:?} at sidecar {node}: {mib:?} MiB");
        drop(clients);
        sleep(size.round / 2).await;
    }
    sleep(if is_quick { size.round } else { REST }).await;
    let after = usage(&scene);
    let growth = [0, 1]
        .map(|kind| before.iter().zip(&after).map(|(old, new)| new[kind] / old[kind]).fold(0.0, f64::max));
    let mut harm = scene.harm().await;
    harm.memory = scene.nodes.iter().map(|node| node.sidecar.process.peak_bytes()).fold(0, u64::max);
    println!(
        "  {} requests of bystanders succeeded; memory and descriptors went from {before:?} to {after:?}",
        harm.successes
    );
    harm.failures.iter().take(10).chain(&harm.kills).for_each(|it| println!("  {it}"));
    (harm, growth)
}

pub(super) fn run(size: Size, figures: &mut Figures) {
    if !rustix::process::geteuid().is_root() {
        return println!("The crowd is skipped, because its network namespace needs root.");
    }
    println!("Crowds beside 100 other clients, with the usual descriptors and with 1,024:");
    let is_quick = figures.of_a_quick_run;
    assert!(is_quick || make_room(16_000) == 16_000, "the crowd needs `ulimit -n 16500`");
    let runs =
        [None, Some(1_024)].map(|limit| with_small_packets(async || measure(size, is_quick, limit).await));
    let worst = |of: fn(&(Harm, [f64; 2])) -> f64| runs.iter().map(of).fold(0.0, f64::max);
    let total = |of: fn(&Harm) -> usize| count(runs.iter().map(|(harm, _)| of(harm) as u64).sum());
    let mib = (worst(|(harm, _)| count(harm.memory)) / f64::from(1 << 20)).round();
    judge(figures, "sidecar_crowd_memory_mib", mib, "MiB", Goal::AtMost(160.0));
    judge(
        figures,
        "sidecar_crowd_memory_vs_bound",
        worst(|(harm, _)| harm.memory_vs_bound),
        "ratio",
        Goal::AtMost(1.0),
    );
    judge(
        figures,
        "sidecar_crowd_bystander_failures",
        total(|it| it.failures.len()),
        "requests",
        Goal::AtMost(0.0),
    );
    judge(figures, "sidecar_crowd_kills", total(|it| it.kills.len()), "events", Goal::AtMost(0.0));
    judge(
        figures,
        "sidecar_crowd_memory_after_vs_before",
        worst(|(_, it)| it[0]),
        "ratio",
        Goal::AtMost(1.2),
    );
    judge(
        figures,
        "sidecar_crowd_descriptors_after_vs_before",
        worst(|(_, it)| it[1]),
        "ratio",
        Goal::AtMost(1.2),
    );
}
