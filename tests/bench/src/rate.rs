//! A server under a crowd of clients: how many answers it gives in a second, and how much processor time each takes it.

use std::time::Duration;

use super::crowd::{Crowd, Tempo};
use super::{Size, count};
use metasrv_tests::process::Process;
use metasrv_tests::wait::now;

/// What is on its way when a crowd turns silent has arrived by then.
const SETTLED: Duration = Duration::from_millis(300);

/// What was measured.
#[derive(Clone, Copy, Default, Debug)]
pub struct Rate {
    /// Answers in a second.
    pub per_second: f64,
    /// Microseconds of processor time of the server for each.
    pub cpu_us: f64,
    /// Bytes of a request and of an answer on the connection, with everything that belongs to it.
    pub bytes: (f64, f64),
}

/// Lets a crowd speak at this tempo for so long, once each client was answered, and turns it silent again.
pub async fn measure(server: &Process, crowd: &mut Crowd, tempo: Tempo, length: Duration) -> Rate {
    crowd.set(tempo);
    crowd.all_answered().await;
    let (cpu, done, began) = (server.cpu_time(), crowd.done(), now());
    tokio::time::sleep(length).await;
    let (cpu, after, took) = (server.cpu_time() - cpu, crowd.done(), now().since(began));
    crowd.set(Tempo::Silent);
    tokio::time::sleep(SETTLED).await;
    let calls = count(after.calls - done.calls).max(1.0);
    Rate {
        per_second: calls / took.as_secs_f64(),
        cpu_us: cpu.as_secs_f64() * 1e6 / calls,
        bytes: (count(after.bytes.0 - done.bytes.0) / calls, count(after.bytes.1 - done.bytes.1) / calls),
    }
}

/// Measures `size.rounds` rounds in which each client sends one request per `interval`. Returns the round with the median cost.
pub async fn measure_paced(server: &Process, crowd: &mut Crowd, interval: Duration, size: Size) -> Rate {
    let length = size.paced.div_f64(size.rounds as f64);
    let mut rounds = Vec::new();
    for _ in 0..size.rounds {
        rounds.push(measure(server, crowd, Tempo::Every(interval), length).await);
    }
    rounds.sort_by(|one, other| one.cpu_us.total_cmp(&other.cpu_us));
    rounds.get(rounds.len() / 2).copied().unwrap_or_default()
}

/// One of two crowds that are measured in turns.
pub struct Side<'a> {
    /// The server of it.
    pub server: &'a Process,
    /// Its clients.
    pub crowd: &'a mut Crowd,
}

/// Two servers, in turns, as fast as they answer: for each of so many rounds the first one and the second one.
pub async fn in_turns(
    first: &mut Side<'_>,
    second: &mut Side<'_>,
    rounds: usize,
    round: Duration,
) -> Vec<(Rate, Rate)> {
    let mut measured = Vec::new();
    for number in 1..=rounds {
        let one = measure(first.server, first.crowd, Tempo::AtOnce, round).await;
        let other = measure(second.server, second.crowd, Tempo::AtOnce, round).await;
        println!(
            "round {number}: {:.0} and {:.0} answers a second; {:.1} and {:.1} us of the servers' processor time each",
            one.per_second, other.per_second, one.cpu_us, other.cpu_us
        );
        measured.push((one, other));
    }
    measured
}

/// The value in the middle.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}
