//! Rounds in which the control plane is away, while storages are relied on: first all of etcd, then all replicas of metasrv. No
//! writer and no reader may notice, neither while it is away nor while it comes back.
//!
//! | part | what |
//! | --- | --- |
//! | quiet | nothing happens: what the others are compared with |
//! | etcd away | its members get SIGKILL, in each second round SIGSTOP: refused connections, or silent ones |
//! | etcd back | until everything is whole |
//! | metasrv away | all replicas get SIGKILL |
//! | metasrv back | until everything is whole |

use std::time::Duration;

use metasrv_tests::wait::now;
use metasrv_tests::workload::moved;
use metasrv_tests::workload::reader::Readers;

use super::RegionFault;
use super::round::Measured;
use super::trial::Trial;
use crate::world::MEMBERS;
use crate::world::outage::{Outage, Target};

/// The longest gaps of one part.
struct Part {
    name: &'static str,
    /// Of the puts to each region.
    puts: Vec<Duration>,
    /// Of the reads of any region.
    reads: Duration,
}

impl Part {
    fn longest_of_puts(&self) -> Duration {
        self.puts.iter().copied().max().unwrap_or_default()
    }
}

/// The parts so far; one is under way.
struct Parts<'a> {
    regions: &'a [u64],
    readers: &'a Readers,
    done: Vec<Part>,
}

impl<'a> Parts<'a> {
    fn begin(trial: &Trial, regions: &'a [u64], readers: &'a Readers) -> Parts<'a> {
        let parts = Parts { regions, readers, done: Vec::new() };
        parts.forget(trial);
        parts
    }

    /// Gaps are counted anew; one that is open belongs to both parts.
    fn forget(&self, trial: &Trial) {
        trial.writers.begin_round(self.regions);
        self.readers.begin_round();
    }

    /// What was under way is over, and had this name. The next part begins.
    fn end(&mut self, trial: &Trial, name: &'static str) {
        let puts = trial.writers.gaps(self.regions);
        self.done.push(Part { name, puts, reads: self.readers.longest_gap() });
        self.forget(trial);
    }
}

/// Ends etcd for a while, then all replicas, after a while of the same length in which nothing happens.
pub async fn end_the_control_plane(trial: &mut Trial, round: usize) -> Result<Measured, String> {
    trial.settle().await?;
    let before = trial.routes().await?;
    let regions = trial.writers.regions();
    let hold = RegionFault::Outage.hold(trial.quick);
    let readers = Readers::start(&trial.writers).await?;
    let mut parts = Parts::begin(trial, &regions, &readers);
    tokio::time::sleep(hold).await;
    parts.end(trial, "quiet");
    let began = now();
    let etcd_outage = if round.is_multiple_of(2) { Outage::Pause } else { Outage::Kill };
    for (target, outage, [away, back]) in [
        (Target::Etcd as fn(usize) -> Target, etcd_outage, ["etcd away", "etcd back"]),
        (Target::Replica, Outage::Kill, ["metasrv away", "metasrv back"]),
    ] {
        (0..MEMBERS).try_for_each(|index| trial.fail(target(index), outage))?;
        tokio::time::sleep(hold).await;
        parts.end(trial, away);
        for index in 0..MEMBERS {
            trial.heal(target(index), outage).await?;
        }
        trial.settle().await?;
        parts.end(trial, back);
    }
    let took = now().since(began);
    let done = parts.done;
    let reads = readers.stop();
    let after = trial.routes().await?;
    let lost = trial.read_back(&regions).await?;
    let moved = moved(&before, &after, |_| false);
    Ok(Measured { took, moved, lost, reads, ..compared(&done) })
}

/// The gaps of all parts but the first, beside that.
fn compared(parts: &[Part]) -> Measured {
    let measured = Measured::new(RegionFault::Outage);
    let Some((quiet, outage)) = parts.split_first() else { return measured };
    let mut gaps = vec![Duration::ZERO; quiet.puts.len()];
    for part in outage {
        gaps.iter_mut().zip(&part.puts).for_each(|(longest, gap)| *longest = (*longest).max(*gap));
    }
    let reads = outage.iter().map(|part| part.reads).max().unwrap_or_default();
    let ms = |time: Duration| time.as_millis();
    let said = |part: &Part| format!("{} {} / {}", part.name, ms(part.longest_of_puts()), ms(part.reads));
    let said: Vec<String> = parts.iter().map(said).collect();
    Measured {
        gaps,
        without: quiet.longest_of_puts(),
        read_gap: reads.saturating_sub(quiet.reads),
        said: Some(format!("longest gaps of puts / reads: {}", said.join(", "))),
        ..measured
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(name: &'static str, puts: [u64; 2], reads: u64) -> Part {
        let puts = puts.map(Duration::from_millis).to_vec();
        Part { name, puts, reads: Duration::from_millis(reads) }
    }

    /// Goal: the longest gap of any part counts, less that of the quiet one. Method: three parts of two regions.
    #[test]
    fn an_outage_is_compared_with_the_quiet_before_it() {
        let measured = compared(&[
            part("quiet", [500, 600], 610),
            part("away", [700, 10], 600),
            part("back", [20, 640], 615),
        ]);
        assert_eq!(measured.gaps, [700, 640].map(Duration::from_millis));
        assert_eq!(
            (measured.added(), measured.read_gap),
            (Duration::from_millis(100), Duration::from_millis(5))
        );
        assert!(measured.said.unwrap().contains("away 700 / 600"));
    }
}
