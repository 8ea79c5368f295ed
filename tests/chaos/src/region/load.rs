//! Rounds in which nothing ends and everything is slow, while storages are relied on: who is suspected of being dead then is not.
//!
//! The processors are busy: for each of them [`BUSY`] processes count in a loop. etcd is slow: all of its members stand still for
//! [`STILL`] (SIGSTOP), then go on for [`GOES_ON`], again and again, so that a request takes up to so much longer. (Delays in the
//! network itself need `netem`, which not every kernel has.) Regions may move, each of them once a minute.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::process::Process;
use metasrv_tests::wait::now;
use metasrv_tests::workload::Routes;
use metasrv_tests::workload::reader::Readers;
use metasrv_tests::workload::route_watch::Owner;

use super::RegionFault;
use super::round::Measured;
use super::trial::Trial;

/// Processes that keep a processor busy, for each one.
const BUSY: usize = 4;

/// etcd stands still for so long: less than what its members wait for each other.
const STILL: Duration = Duration::from_millis(100);

/// Then it goes on for so long.
const GOES_ON: Duration = Duration::from_millis(150);

/// A wrong suspicion may move a region once in this time.
const ONCE_IN: Duration = Duration::from_secs(60);

/// Slows everything down for a while, and counts what moves.
pub async fn slow_everything_down(trial: &mut Trial) -> Result<Measured, String> {
    trial.settle().await?;
    let before = trial.routes().await?;
    let regions = trial.writers.regions();
    let readers = Readers::start(&trial.writers).await?;
    trial.writers.begin_round(&regions);
    let began = now();
    let busy = keep_busy(trial.directory());
    slow_down(&trial.etcd, RegionFault::FencedLoad.hold(trial.quick)).await;
    drop(busy);
    trial.settle().await?;
    let took = now().since(began);
    let gaps = trial.writers.gaps(&regions);
    let moves = moves(&before, &trial.watch.owners_since(began));
    let reads = readers.stop();
    let lost = trial.read_back(&regions).await?;
    let (moved, moved_again) = (moves.len(), moves.values().filter(|moves| too_often(moves)).count());
    let most = moves.values().map(Vec::len).max().unwrap_or(0);
    let said = Some(match moved {
        0 => "no region moved".to_owned(),
        _ => format!("{moved} of {} regions moved, one of them {most} times", regions.len()),
    });
    Ok(Measured {
        gaps,
        took,
        moved,
        moved_again,
        lost,
        reads,
        said,
        ..Measured::new(RegionFault::FencedLoad)
    })
}

/// Processes that count in a loop. They end when they are dropped.
fn keep_busy(directory: &Path) -> Vec<Process> {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let count = |number| {
        let endless = ["-c", "while :; do :; done"];
        Process::start(&format!("busy-{number}"), Path::new("sh"), endless, directory)
    };
    (0..processors * BUSY).map(count).collect()
}

/// Lets etcd stand still again and again, for so long altogether.
async fn slow_down(etcd: &Etcd, hold: Duration) {
    let began = now();
    while now().since(began) < hold {
        // Each is waited for until all of its threads stand still.
        tokio::task::block_in_place(|| (0..etcd.members()).for_each(|member| etcd.pause_member(member)));
        tokio::time::sleep(STILL).await;
        (0..etcd.members()).for_each(|member| etcd.resume_member(member));
        tokio::time::sleep(GOES_ON).await;
    }
}

/// When each region was given to another node than it was on, of those that were.
fn moves(before: &Routes, owners: &[Owner]) -> BTreeMap<u64, Vec<BootTime>> {
    let mut on: BTreeMap<u64, u64> = before.iter().map(|(region, (node, _))| (*region, *node)).collect();
    let mut moves: BTreeMap<u64, Vec<BootTime>> = BTreeMap::new();
    for owner in owners {
        if on.insert(owner.region, owner.node) != Some(owner.node) {
            moves.entry(owner.region).or_default().push(owner.at);
        }
    }
    moves
}

/// Whether two of these moves of one region are within the time in which there may be one.
fn too_often(moves: &[BootTime]) -> bool {
    moves.windows(2).any(|two| matches!(two, [first, second] if second.since(*first) < ONCE_IN))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a move is a change of the node, and two within a minute are too many. Method: regions that stay under a higher epoch,
    /// move once, there and back, and twice with a pause.
    #[test]
    fn moves_are_counted_and_two_within_a_minute_are_too_many() {
        let before = Routes::from([(1, (1, 1)), (2, (1, 1)), (3, (1, 1)), (4, (1, 1))]);
        let owner =
            |region, node, second: u64| Owner { region, node, at: BootTime::from_millis(second * 1_000) };
        let owners = [
            owner(1, 1, 5),
            owner(2, 2, 5),
            owner(3, 2, 5),
            owner(4, 2, 5),
            owner(3, 1, 64),
            owner(4, 3, 65),
        ];
        let moves = moves(&before, &owners);
        assert_eq!(moves.keys().copied().collect::<Vec<_>>(), [2, 3, 4]);
        let often: Vec<u64> =
            moves.iter().filter(|(_, moves)| too_often(moves)).map(|(region, _)| *region).collect();
        assert_eq!(often, [3]);
    }
}
