//! Schedulers decide which procedures to start. They propose actions and execute nothing.
//!
//! To add one, implement [`Scheduler`] and add a line to [`periodic`]. [`runner::SchedulerRunner`] takes the
//! view, submits the proposals and returns their outcomes.

pub mod balance;
mod hot_keys;
mod load;
pub mod runner;
pub mod scheduler;

use std::time::Duration;

use metasrv_core::time::BootTime;

pub use scheduler::Scheduler;

/// Returns the schedulers that run on a timer, for a term that starts at `now`.
pub fn periodic(sharding_round: Duration, now: BootTime) -> Vec<Box<dyn Scheduler>> {
    vec![Box::new(balance::BalanceScheduler::new(sharding_round, now))]
}
