//! The simulated network. A connection is a pair of pipes, each of which delivers its bytes in order after a
//! delay.
//!
//! The processes speak real HTTP/2, so the faults are those of TCP. Bytes are delayed, a connection is reset,
//! or an address refuses or ignores new connections. One direction can also be cut. Its bytes then arrive
//! after the cut ends, as TCP would retransmit them.
//!
//! Bytes are delivered at the start of a tick, so a process never receives what another one sent in the same
//! tick.

mod datagram;
mod pipe;
mod socket;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::trace::Trace;
pub use pipe::End;
use pipe::Pipe;
pub use socket::{Incoming, NetworkOf, PeerHost, Socket};

const MILLI: u64 = 1_000_000;

/// Interval at which an unanswered SYN is retransmitted, in nanoseconds.
const SYN_RETRY: u64 = 1_000 * MILLI;

/// The latency and loss of all links in one run.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// The lowest one-way latency, in microseconds.
    pub least_us: u64,
    /// The highest one-way latency, in microseconds.
    pub most_us: u64,
    /// Number of chunks in a thousand that are lost and retransmitted, which delays them by 200 ms.
    pub lost_per_mille: u32,
    /// Whether the network drops all datagrams.
    pub blocks_udp: bool,
}

/// A handle to the simulated network. Clones share one state.
#[derive(Clone)]
pub struct Net {
    state: Arc<Mutex<State>>,
}

struct State {
    now: u64,
    weather: Weather,
    random: StdRng,
    trace: Trace,
    listeners: BTreeMap<String, Listener>,
    /// Hosts that refuse new connections, although a process listens.
    closed: BTreeSet<String>,
    udp_ports: BTreeMap<String, datagram::Address>,
    /// Machines without power or network. They neither answer nor refuse a connection.
    dark: BTreeSet<String>,
    /// The blocked directions, as pairs of sender and receiver.
    cut: BTreeSet<(String, String)>,
    /// The extra latency from a sender to a receiver, in nanoseconds.
    slow: BTreeMap<(String, String), u64>,
    pipes: BTreeMap<u64, Pipe>,
    next_pipe: u64,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
}

struct Listener {
    accepted: VecDeque<Socket>,
    waker: Option<Waker>,
}

enum Event {
    /// The next chunk of this pipe arrives.
    Arrival(u64),
    /// A connection request arrives.
    Syn(Arc<Mutex<Asked>>),
    /// A datagram arrives at this address.
    Datagram(datagram::Address, datagram::Packet),
}

/// A connection that is being opened.
struct Asked {
    from: String,
    to: String,
    answer: Option<std::io::Result<Socket>>,
    waker: Option<Waker>,
    given_up: bool,
}

impl Net {
    /// Creates a network without hosts.
    pub fn new(seed: u64, weather: Weather, trace: Trace) -> Net {
        let state = State {
            now: 0,
            weather,
            random: StdRng::seed_from_u64(seed),
            trace,
            listeners: BTreeMap::new(),
            closed: BTreeSet::new(),
            udp_ports: BTreeMap::new(),
            dark: BTreeSet::new(),
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            pipes: BTreeMap::new(),
            next_pipe: 0,
            events: BTreeMap::new(),
            next_event: 0,
        };
        Net { state: Arc::new(Mutex::new(state)) }
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Advances to `now`, in nanoseconds of true time, and delivers everything that is due.
    pub fn advance(&self, now: u64) {
        let mut state = self.locked();
        state.now = now;
        let mut wakers = Vec::new();
        while let Some(entry) = state.events.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                Event::Arrival(pipe) => state.arrive(pipe, &mut wakers),
                Event::Datagram(to, packet) => state.deliver(&to, packet),
                Event::Syn(asked) => self.answer(&mut state, &asked, &mut wakers),
            }
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Blocks all traffic from `from` to `to`, until `mend` or `heal` is called.
    pub fn cut(&self, from: &str, to: &str) {
        self.locked().cut.insert((from.to_owned(), to.to_owned()));
    }

    /// Adds `nanos` to the latency from `from` to `to`.
    pub fn slow(&self, from: &str, to: &str, nanos: u64) {
        self.locked().slow.insert((from.to_owned(), to.to_owned()), nanos);
    }

    /// Makes a host refuse new connections, or accept them again. Open connections are not affected.
    pub fn close_ports(&self, host: &str, is_closed: bool) {
        let closed = &mut self.locked().closed;
        if is_closed {
            closed.insert(host.to_owned())
        } else {
            closed.remove(host)
        };
    }

    /// Ends all cuts and delays, and reopens all closed ports. Bytes that a cut has blocked arrive within
    /// 300 ms.
    pub fn heal(&self) {
        let mut state = self.locked();
        state.cut.clear();
        state.slow.clear();
        state.closed.clear();
        state.release();
    }

    /// Ends the cut or delay from `from` to `to`.
    pub fn mend(&self, from: &str, to: &str) {
        let mut state = self.locked();
        let way = (from.to_owned(), to.to_owned());
        state.cut.remove(&way);
        state.slow.remove(&way);
        state.release();
    }

    /// Resets every connection between two hosts.
    pub fn reset(&self, a: &str, b: &str) {
        self.end(|pipe| (pipe.from == a && pipe.to == b) || (pipe.from == b && pipe.to == a), End::Reset);
    }

    /// Disconnects a machine without notifying its peers, as a power loss does.
    pub fn darken(&self, host: &str) {
        self.locked().dark.insert(host.to_owned());
    }

    /// Reconnects a machine after `darken`, and resets its old connections.
    pub fn lighten(&self, host: &str) {
        self.locked().dark.remove(host);
        self.end(|pipe| pipe.from == host || pipe.to == host, End::Reset);
    }

    /// Returns whether nothing is due to arrive within the next 10 ms.
    pub fn is_idle(&self) -> bool {
        let state = self.locked();
        state.events.first_key_value().is_none_or(|((at, _), _)| *at > state.now + 10 * MILLI)
    }

    fn end(&self, which: impl Fn(&Pipe) -> bool, end: End) {
        let mut state = self.locked();
        let mut wakers = Vec::new();
        for pipe in state.pipes.values_mut().filter(|pipe| which(pipe)) {
            pipe.end_now(end, &mut wakers);
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Accepts or refuses a connection request. If either direction is cut, schedules a retransmission
    /// instead.
    fn answer(&self, state: &mut State, asked: &Arc<Mutex<Asked>>, wakers: &mut Vec<Waker>) {
        let mut open = asked.lock();
        if open.given_up || open.answer.is_some() {
            return;
        }
        let host = open.to.split(':').next().unwrap_or_default().to_owned();
        let silent = state.is_cut(&open.from, &host) || state.is_cut(&host, &open.from);
        if silent {
            let at = state.now + SYN_RETRY;
            state.schedule(at, Event::Syn(Arc::clone(asked)));
            return;
        }
        let from = open.from.clone();
        if !state.listeners.contains_key(&open.to) || state.closed.contains(&host) {
            open.answer = Some(Err(std::io::ErrorKind::ConnectionRefused.into()));
        } else {
            let (there, back) = (state.pipe(&from, &host), state.pipe(&host, &from));
            let near = Socket::new(self.clone(), host.clone(), back, there);
            let far = Socket::new(self.clone(), from, there, back);
            if let Some(listener) = state.listeners.get_mut(&open.to) {
                listener.accepted.push_back(far);
                wakers.extend(listener.waker.take());
            }
            open.answer = Some(Ok(near));
        }
        wakers.extend(open.waker.take());
    }
}

impl State {
    /// Schedules the retransmission of blocked bytes, for each pipe whose direction is no longer cut.
    fn release(&mut self) {
        let held = self.pipes.values().filter(|pipe| pipe.is_held() && !self.is_cut(&pipe.from, &pipe.to));
        let held: Vec<u64> = held.map(|pipe| pipe.id).collect();
        for id in held {
            let at = self.now + self.random.random_range(1..300) * MILLI;
            if let Some(pipe) = self.pipes.get_mut(&id) {
                pipe.release();
            }
            self.schedule(at, Event::Arrival(id));
        }
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((at, self.next_event), event);
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        let away = self.dark.contains(from) || self.dark.contains(to);
        away || (!self.cut.is_empty() && self.cut.contains(&(from.to_owned(), to.to_owned())))
    }

    /// Returns a random latency for a message that is sent now, in nanoseconds. A host's messages to itself
    /// take 1 ns.
    fn way(&mut self, from: &str, to: &str) -> u64 {
        if from == to {
            return 1;
        }
        let Weather { least_us, most_us, lost_per_mille, .. } = self.weather;
        let mut way = self.random.random_range(least_us..=most_us) * 1_000;
        if lost_per_mille > 0 && self.random.random_range(0..1_000) < lost_per_mille {
            way += 200 * MILLI;
        }
        if !self.slow.is_empty() {
            way += self.slow.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0);
        }
        way
    }

    fn pipe(&mut self, from: &str, to: &str) -> u64 {
        self.next_pipe += 1;
        let id = self.next_pipe;
        self.pipes.insert(id, Pipe::new(id, from, to));
        id
    }

    fn arrive(&mut self, id: u64, wakers: &mut Vec<Waker>) {
        let Some(pipe) = self.pipes.get(&id) else { return };
        let cut = self.is_cut(&pipe.from, &pipe.to);
        let Some(pipe) = self.pipes.get_mut(&id) else { return };
        if cut {
            pipe.hold();
            return;
        }
        if pipe.is_held() {
            return;
        }
        for chunk in pipe.arrive(self.now, wakers) {
            self.trace.chunk(self.now, id, &chunk);
        }
        // Chunks that are due later have their own arrival events.
        if pipe.is_over() {
            self.pipes.remove(&id);
        }
    }
}
