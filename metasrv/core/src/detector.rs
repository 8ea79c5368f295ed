//! Failure detection for nodes, based on their heartbeats.
//!
//! Silence is evaluated in two ways:
//!
//! - *Suspicion* adapts to the observed heartbeat intervals (Hayashibara et al., "The φ accrual failure
//!   detector", 2004). A suspect node causes a warning and gets no new regions, but keeps the regions it has.
//! - The *deadline* is one full region lease of silence in the current term. Only then is a node lost.
//!
//! Both take constant time and space per node: there is no sample window and no scan of other nodes.
//!
//! | silence in the current term | health |
//! | --- | --- |
//! | normal for the node's heartbeat intervals | [`Health::Alive`] |
//! | improbable (phi ≥ 8), or 5 s more than the interval | [`Health::Suspect`] |
//! | mildly improbable, after the heartbeat stream closed | [`Health::Suspect`] |
//! | no UDP renewals, and no reply to a probe on the stream ([`crate::udp_renewal`]) | [`Health::Suspect`] |
//! | one full lease | [`Health::Lost`] |
//!
//! A leader that is stalled, or behind its input, misses heartbeats that were sent. Silence is therefore measured by a
//! [`SilenceClock`], which pauses in both cases (`DeafnessIsNoSilence`, `BacklogIsNoSilence`). A lost node only triggers
//! failover planning: [`crate::failover`] decides when reassigning a region is safe.

use std::time::Duration;

use crate::guard::{Rule, carried};
use crate::time::BootTime;
use crate::udp_renewal::{DatagramTimer, SilenceAction};

/// The phi value at which a node becomes suspect: one false suspicion in 10^8 heartbeats, if their timing
/// stays as observed.
///
/// With one heartbeat per second this is 2.3 s of silence. One lost heartbeat stays below the threshold, and
/// two exceed it.
pub const SUSPECT_PHI: f64 = 8.0;

/// The amount added to phi after a node's heartbeat stream has closed.
///
/// A healthy node reconnects within its heartbeat interval, so a reset by the node, the network or the leader
/// proves nothing by itself. The node becomes suspect once its next heartbeat is later than nine in ten would
/// be.
const STREAM_ENDED_PHI: f64 = 7.0;

/// Weight of a new heartbeat interval in the moving mean and variance. Roughly the last thirty samples
/// matter.
const SAMPLE_WEIGHT: f64 = 1.0 / 16.0;

/// Lower bound of the standard deviation, as a fraction of the heartbeat interval. Heartbeats that were
/// punctual so far may still be late.
const MIN_DEVIATION_RATIO: f64 = 0.25;

/// Lower bound of the standard deviation, in seconds. Schedulers and networks add this much jitter however
/// short the heartbeat interval is.
const MIN_DEVIATION_SECS: f64 = 0.1;

/// Delay of a heartbeat at which a node is suspect, however long and irregular its intervals are.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// A heartbeat is overdue once it is late by its interval divided by this number.
const OVERDUE_DIVISOR: u32 = 8;

/// The clock that measures the silence of nodes.
///
/// The clock starts with the leader's term. It pauses while the control loop is stalled or the leader is behind,
/// because heartbeats may then be waiting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SilenceClock {
    /// Length of a region lease. A node that is silent for this duration is lost.
    lease: Duration,
    /// Longest gap between two ticks of the control loop that does not count as a stall.
    bound: Duration,
    began: BootTime,
    last_tick: BootTime,
    /// Time counted up to the last tick, excluding stalls.
    elapsed: Duration,
    /// The first of the consecutive ticks at which the leader was behind.
    behind_since: Option<BootTime>,
}

/// A stall of the leader: the gap between two ticks of its control loop exceeded the allowed bound, or it was behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stall {
    /// Time of the tick that ended the stall.
    pub ended_at: BootTime,
    /// Amount by which the gap between the ticks exceeded the bound, or the time for which the leader was behind.
    pub late: Duration,
}

impl SilenceClock {
    /// Starts the clock at the beginning of a term.
    ///
    /// `lease` is the length of a region lease. `bound` is the longest gap between two ticks of the control
    /// loop that does not count as a stall.
    pub fn new(lease: Duration, bound: Duration, now: BootTime) -> SilenceClock {
        let listened = carried(Rule::SilenceOfThisTerm, Duration::ZERO, || lease);
        SilenceClock { lease, bound, began: now, last_tick: now, elapsed: listened, behind_since: None }
    }

    /// Sets the length of the longest lease that a node may have. Such a node sends heartbeats less often.
    pub fn set_lease(&mut self, lease: Duration) {
        if Rule::SilenceFollowsLease.is_enabled() {
            self.lease = lease;
        }
    }

    /// Returns the silence after which a node is lost.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Records a tick of the control loop. Returns the stall if the tick came too late.
    /// If the leader `is_behind` its input, the time until the next tick is a stall too.
    pub fn tick(&mut self, is_behind: bool, now: BootTime) -> Option<Stall> {
        let late = now.since(self.last_tick).saturating_sub(self.bound);
        let late = self.behind_since.map_or(late, |since| now.since(since));
        self.elapsed = self.elapsed(now);
        self.behind_since =
            (is_behind && Rule::BacklogIsNoSilence.is_enabled()).then(|| self.behind_since.unwrap_or(now));
        self.last_tick = self.last_tick.max(now);
        (late > Duration::ZERO).then_some(Stall { ended_at: now, late })
    }

    /// Returns the time elapsed in this term, excluding stalls.
    pub fn elapsed(&self, now: BootTime) -> Duration {
        if self.behind_since.is_some() {
            return self.elapsed;
        }
        let passed = now.since(self.last_tick);
        let heard = carried(Rule::DeafnessIsNoSilence, passed.min(self.bound), || passed);
        self.elapsed.saturating_add(heard)
    }
}

/// Heartbeat statistics of one node in the current term.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Heartbeats {
    /// Time of the last heartbeat, on the [`SilenceClock`].
    last: Option<Duration>,
    /// Time of the last heartbeat or UDP renewal, or else the start of the term.
    silent_since: BootTime,
    /// Heartbeat interval that the leader assigned to the node.
    interval: Duration,
    /// Exponentially weighted mean of the intervals between heartbeats, in seconds.
    mean: f64,
    /// Exponentially weighted variance of the intervals between heartbeats, in seconds squared.
    variance: f64,
    stream: Stream,
    /// Time of the last UDP renewal, on the [`SilenceClock`].
    renewed: Duration,
    /// Timer for the next UDP renewal. `None` if no renewal is expected.
    udp_timer: Option<DatagramTimer>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stream {
    /// The heartbeat stream is not known to have closed.
    Open,
    /// The heartbeat stream has closed, and no heartbeat has arrived since.
    Ended,
}

/// The health of a node, as derived from its heartbeats.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Health {
    /// The node's heartbeats arrive as expected.
    Alive,
    /// The node has been silent for an improbably long time.
    Suspect {
        /// Suspicion level. A healthy node is this late on one in 10^phi heartbeats.
        phi: f64,
    },
    /// The node has been silent for a full region lease in the current term.
    Lost {
        /// Time of the node's last heartbeat or UDP renewal, or the start of the term if there was none.
        since: BootTime,
    },
}

impl Heartbeats {
    /// Creates the statistics of a known node that has not sent a heartbeat in this term.
    ///
    /// Silence counts from the start of the term, and the assigned `interval` is the initial mean. The
    /// detector therefore needs no warm-up.
    pub fn new(interval: Duration, listening: &SilenceClock) -> Heartbeats {
        Heartbeats {
            last: None,
            silent_since: listening.began,
            interval,
            mean: interval.as_secs_f64(),
            variance: 0.0,
            stream: Stream::Open,
            renewed: Duration::ZERO,
            udp_timer: None,
        }
    }

    /// Records a heartbeat from a node whose assigned heartbeat interval is `interval`.
    pub fn arrived(&mut self, interval: Duration, listening: &SilenceClock, now: BootTime) {
        let at = listening.elapsed(now);
        if interval != self.interval {
            // The assigned interval changed. Statistics of the old one would make the detector too strict or
            // too lenient.
            *self = Heartbeats { last: None, ..Heartbeats::new(interval, listening) };
        } else if let Some(last) = self.last {
            self.add_sample(at.saturating_sub(last), listening.lease);
        }
        self.last = self.last.max(Some(at));
        self.silent_since = self.silent_since.max(now);
        self.stream = Stream::Open;
        // Stop expecting UDP renewals if they are overdue: the node is alive, so its datagrams are being
        // dropped.
        self.udp_timer.take_if(|lane| lane.is_probing() || lane.due(at) == SilenceAction::Question);
    }

    /// Records a UDP renewal. `next` is the time until the next renewal is due, if one is expected.
    ///
    /// Phi still depends on the heartbeat stream alone, so a node that cannot receive instructions stays
    /// suspect.
    pub fn renewed(&mut self, next: Option<Duration>, listening: &SilenceClock, now: BootTime) {
        self.renewed = self.renewed.max(listening.elapsed(now));
        self.silent_since = self.silent_since.max(now);
        self.udp_timer = next.map(|interval| DatagramTimer::new(interval, self.renewed));
    }

    /// Returns the timer for the node's next UDP renewal, or `None` if the node does not use UDP renewals.
    pub fn udp_timer(&mut self) -> Option<&mut DatagramTimer> {
        self.udp_timer.as_mut()
    }

    /// Records that the node's heartbeat stream has closed. This raises phi until the next heartbeat.
    pub fn stream_ended(&mut self) {
        self.stream = Stream::Ended;
        self.udp_timer = None;
    }

    /// Returns whether the node has sent a heartbeat in this term and its stream has not closed since.
    pub fn has_stream(&self) -> bool {
        self.last.is_some() && self.stream == Stream::Open
    }

    /// Returns whether the node's next heartbeat is overdue. This justifies probing the node, but no other
    /// action.
    pub fn is_overdue(&self, listening: &SilenceClock, now: BootTime) -> bool {
        self.udp_timer.is_some_and(|lane| lane.is_probing())
            || self.stream_silence(listening, now)
                >= self.interval.saturating_add(self.interval / OVERDUE_DIVISOR)
    }

    /// Returns whether the node has not been heard for a whole lease, including the stalls of the leader.
    pub fn is_absent(&self, listening: &SilenceClock, now: BootTime) -> bool {
        now.since(self.silent_since) >= listening.lease
    }

    /// Returns the health of the node at `now`.
    pub fn judge(&self, listening: &SilenceClock, now: BootTime) -> Health {
        if self.silence(listening, now) >= listening.lease {
            return Health::Lost { since: self.silent_since };
        }
        // A punctual node is below the threshold even if its stream has ended. Skip the logarithms.
        let is_punctual = self.stream_silence(listening, now) <= self.interval;
        let phi = if is_punctual { 0.0 } else { self.phi(listening, now) };
        let is_unanswered =
            self.udp_timer.is_some_and(|lane| lane.due(listening.elapsed(now)) == SilenceAction::Suspicion);
        let is_late = self.stream_silence(listening, now) >= self.interval.saturating_add(MAX_DELAY);
        let phi = if is_unanswered || is_late { phi.max(SUSPECT_PHI) } else { phi };
        if phi >= SUSPECT_PHI { Health::Suspect { phi } } else { Health::Alive }
    }

    /// Returns the time since the node's last heartbeat or UDP renewal, or else since the start of the term.
    /// Stalls of the leader do not count.
    pub fn silence(&self, listening: &SilenceClock, now: BootTime) -> Duration {
        self.stream_silence(listening, now).min(listening.elapsed(now).saturating_sub(self.renewed))
    }

    fn stream_silence(&self, listening: &SilenceClock, now: BootTime) -> Duration {
        listening.elapsed(now).saturating_sub(self.last.unwrap_or(Duration::ZERO))
    }

    /// Returns the suspicion level: −log10 of the probability that a heartbeat arrives even later than `now`.
    pub fn phi(&self, listening: &SilenceClock, now: BootTime) -> f64 {
        // Early heartbeats must not lower the expected interval below the assigned one.
        let mean = self.mean.max(self.interval.as_secs_f64());
        let least = (self.interval.as_secs_f64() * MIN_DEVIATION_RATIO).max(MIN_DEVIATION_SECS);
        let deviation = self.variance.sqrt().max(least);
        let late = (self.stream_silence(listening, now).as_secs_f64() - mean) / deviation;
        let hint = match self.stream {
            Stream::Open => 0.0,
            Stream::Ended => STREAM_ENDED_PHI,
        };
        minus_log10_tail(late) + hint
    }

    fn add_sample(&mut self, interval: Duration, lease: Duration) {
        // Ignore outliers, which do not predict the next heartbeat. A gap under half an interval is an extra
        // heartbeat (a region opened, or the stream reconnected). A gap of a full lease is an outage.
        if interval < self.interval / 2 || interval >= lease {
            return;
        }
        let difference = interval.as_secs_f64() - self.mean;
        let step = difference * SAMPLE_WEIGHT;
        self.mean += step;
        self.variance = (1.0 - SAMPLE_WEIGHT) * (self.variance + difference * step);
    }
}

/// Returns −log10 of the probability that a normal variable exceeds its mean by `deviations` standard
/// deviations.
///
/// Uses the logistic approximation of Bowling et al. (2009). Computing in log space avoids overflow and
/// rounding to certainty, so the result keeps increasing.
fn minus_log10_tail(deviations: f64) -> f64 {
    let x = deviations * (1.5976 + 0.070_566 * deviations * deviations);
    (x.max(0.0) + (-x.abs()).exp().ln_1p()) / std::f64::consts::LN_10
}

#[cfg(test)]
mod tests;
