//! The wall clock that all databases of a process share. The engine stops if its clock goes back, so this one never does.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use chrono::{DateTime, Utc};
use slatedb_common::clock::{SystemClock, SystemClockTicker};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct EngineClock {
    start_time: DateTime<Utc>,
    started: Instant,
}

impl EngineClock {
    pub fn new(start_time: DateTime<Utc>) -> EngineClock {
        EngineClock { start_time, started: Instant::now() }
    }
}

impl SystemClock for EngineClock {
    fn now(&self) -> DateTime<Utc> {
        self.start_time + self.started.elapsed()
    }

    fn sleep<'a>(&'a self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn ticker(&self, duration: Duration) -> SystemClockTicker<'_> {
        SystemClockTicker::new(self, duration)
    }
}

/// The clock of one open database. It stands still until the process's clock reaches the time of the database's last write.
///
/// The engine refuses a write with an earlier time, and the last writer's clock may have been ahead.
#[derive(Debug)]
pub(crate) struct DatabaseClock {
    process: Arc<dyn SystemClock>,
    floor_ms: AtomicI64,
}

impl DatabaseClock {
    pub fn new(process: Arc<dyn SystemClock>) -> DatabaseClock {
        DatabaseClock { process, floor_ms: AtomicI64::new(0) }
    }

    pub fn raise_to(&self, tick_ms: i64) {
        self.floor_ms.fetch_max(tick_ms, Relaxed);
    }
}

impl SystemClock for DatabaseClock {
    fn now(&self) -> DateTime<Utc> {
        self.process
            .now()
            .max(DateTime::from_timestamp_millis(self.floor_ms.load(Relaxed)).unwrap_or_default())
    }

    fn sleep<'a>(&'a self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        self.process.sleep(duration)
    }

    fn ticker(&self, duration: Duration) -> SystemClockTicker<'_> {
        self.process.ticker(duration)
    }
}
