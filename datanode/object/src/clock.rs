//! The wall clock that all databases of a process share. The engine stops if its clock goes back, so this one never does.

use std::pin::Pin;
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
