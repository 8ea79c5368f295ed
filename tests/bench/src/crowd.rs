//! Many clients in one process, each on a connection of its own, which all speak at the same tempo: as fast as they are
//! answered, once in an interval, or not at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use metasrv_tests::load::wire::Caller;
use metasrv_tests::wait::eventually;

/// Connections that are made at the same time: fewer than a listener's queue takes.
const CONNECTING: usize = 128;

/// Within so long each client was answered once more, also by a server that has much to do before.
const ANSWERED: Duration = Duration::from_secs(60);

/// How often clients speak.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tempo {
    /// Not at all.
    Silent,
    /// As soon as they are answered.
    AtOnce,
    /// Once in an interval, each at a moment of its own.
    Every(Duration),
}

#[derive(Default)]
struct Counts {
    calls: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
    /// Clients that were answered since the tempo was set.
    answered: AtomicU64,
}

/// See the module. The clients end when it is dropped.
pub struct Crowd {
    tempo: watch::Sender<Tempo>,
    counts: Arc<Counts>,
    clients: JoinSet<String>,
}

/// What a crowd has done so far.
#[derive(Clone, Copy, Default, Debug)]
pub struct Done {
    /// Calls that were answered.
    pub calls: u64,
    /// Bytes sent and received; of clients that speak, brought up to date with each call.
    pub bytes: (u64, u64),
}

impl Crowd {
    /// Makes so many clients, numbered from 0, and lets them be silent.
    ///
    /// # Errors
    /// Why one of them cannot be made.
    pub async fn connect<C: Caller, F: Future<Output = Result<C, String>>>(
        count: u64,
        make: impl Fn(u64) -> F,
    ) -> Result<Crowd, String> {
        let tempo = watch::channel(Tempo::Silent).0;
        let mut crowd = Crowd { tempo, counts: Arc::default(), clients: JoinSet::new() };
        let mut made = futures_util::stream::iter(0..count).map(make).buffer_unordered(CONNECTING);
        // At once, so that the first ones answer their servers' pings while the last ones connect.
        while let Some(client) = made.try_next().await? {
            let place = crowd.clients.len() as f64 / count as f64;
            crowd.clients.spawn(live(client, place, crowd.tempo.subscribe(), Arc::clone(&crowd.counts)));
        }
        Ok(crowd)
    }

    /// How many clients there are.
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// From now on they speak at this tempo.
    pub fn set(&self, tempo: Tempo) {
        self.counts.answered.store(0, Ordering::Relaxed);
        self.tempo.send_replace(tempo);
    }

    /// Waits until each of them was answered since the tempo was set. Panics where that does not come.
    pub async fn all_answered(&mut self) {
        let all = self.clients.len();
        eventually(ANSWERED, &format!("each of {all} clients is answered"), async || {
            if let Some(ended) = self.clients.try_join_next() {
                panic!("a client ended: {ended:?}");
            }
            match usize::try_from(self.counts.answered.load(Ordering::Relaxed)) {
                Ok(answered) if answered >= all => Ok(()),
                answered => Err(format!("{answered:?} are")),
            }
        })
        .await;
    }

    /// What they have done so far. Panics where one of them has ended.
    pub fn done(&mut self) -> Done {
        if let Some(ended) = self.clients.try_join_next() {
            panic!("a client ended: {ended:?}");
        }
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let bytes = (count(&self.counts.sent), count(&self.counts.received));
        Done { calls: count(&self.counts.calls), bytes }
    }
}

/// One client, until it fails.
async fn live<C: Caller>(
    mut client: C,
    place: f64,
    mut tempo: watch::Receiver<Tempo>,
    counts: Arc<Counts>,
) -> String {
    let mut before = client.bytes();
    loop {
        let present = *tempo.borrow_and_update();
        let mut due = Instant::now();
        if let Tempo::Every(interval) = present {
            due += interval.mul_f64(place);
        }
        let mut is_answered = false;
        loop {
            match tempo.has_changed() {
                Ok(false) => {}
                Ok(true) => break,
                Err(_) => return "the crowd has ended".to_owned(),
            }
            let waits = match present {
                Tempo::AtOnce => false,
                Tempo::Silent => true,
                Tempo::Every(_) => Instant::now() < due,
            };
            if waits {
                let is_due = async {
                    match present {
                        Tempo::Every(_) => tokio::time::sleep_until(due).await,
                        _ => std::future::pending().await,
                    }
                };
                tokio::select! {
                    biased;
                    changed = tempo.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return "the crowd has ended".to_owned(),
                    },
                    rested = client.rest() => match rested {
                        Ok(()) => continue,
                        Err(why) => return why,
                    },
                    () = is_due => {}
                }
            }
            if let Err(why) = client.call().await {
                return why;
            }
            if let Tempo::Every(interval) = present {
                due += interval;
            }
            counts.calls.fetch_add(1, Ordering::Relaxed);
            let now = client.bytes();
            counts.sent.fetch_add(now.0 - before.0, Ordering::Relaxed);
            counts.received.fetch_add(now.1 - before.1, Ordering::Relaxed);
            before = now;
            if !std::mem::replace(&mut is_answered, true) {
                counts.answered.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}
