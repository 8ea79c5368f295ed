//! Region leases: tracks which regions this datanode may write to, and issues the guards for writes and reads.
//!
//! This is the lowest of the three layers. It imports neither `instructions` nor `heartbeat`.

pub(crate) mod alive_keeper;
pub(crate) mod calls;
pub(crate) mod common_lease;
pub(crate) mod followers;
pub(crate) mod key_admission;
pub(crate) mod key_samples;
mod load_window;
pub(crate) mod membership;
mod open_regions;
mod range_index;
pub(crate) mod read_guard;
pub(crate) mod region_lease;
pub(crate) mod region_report;
pub(crate) mod requests;
pub(crate) mod write_guard;
pub(crate) mod write_health;
pub(crate) mod write_progress;

/// Cuts an error to at most `max_bytes`, so that a heartbeat can report it.
fn truncate_error(error: &str, max_bytes: usize) -> String {
    (0..=max_bytes.min(error.len())).rev().find_map(|end| error.get(..end)).unwrap_or_default().to_owned()
}
