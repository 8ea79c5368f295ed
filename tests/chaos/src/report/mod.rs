//! Figures, their limits, and the worst value of each over rounds and storages.
//!
//! A figure that exceeds its [`Figure::at_most`] fails the run. Percentiles use the nearest-rank method, so the p99 of fewer
//! than 100 values is their maximum.

pub mod matrix;

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_tests::figures::Figures;

use crate::storage::StorageKind;

/// Returns the smallest value that is at least as large as `percent` of all values (nearest rank), or zero if there is none.
pub fn percentile<T: Copy + Ord + Default>(values: &[T], percent: usize) -> T {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

/// Formats a duration as whole milliseconds, without a unit.
pub fn millis(duration: Duration) -> String {
    format!("{:.0}", duration.as_secs_f64() * 1e3)
}

/// Formats a duration as milliseconds with one decimal.
pub fn format_ms(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1e3)
}

/// Converts a duration to milliseconds, rounded to the tenth that a measurement from outside resolves.
pub fn as_figure(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e4).round() / 10.0
}

/// Converts a count to a figure's value.
pub fn count(value: impl TryInto<u32>) -> f64 {
    f64::from(value.try_into().unwrap_or(u32::MAX))
}

/// One measured value. Higher is worse.
#[derive(Clone, Copy, Debug)]
pub struct Figure {
    /// The stable name.
    pub name: &'static str,
    /// The measured value.
    pub value: f64,
    pub(crate) unit: &'static str,
    limit: Option<f64>,
    /// Whether exceeding the limit fails the run. Counts do; times depend on the host, and are only reported.
    is_binding: bool,
}

impl Figure {
    /// Returns a figure without a limit.
    pub fn new(name: &'static str, value: f64, unit: &'static str) -> Figure {
        Figure { name, value, unit, limit: None, is_binding: false }
    }

    /// Returns a duration in whole milliseconds.
    pub fn millis(name: &'static str, duration: Duration) -> Figure {
        Figure::new(name, (duration.as_secs_f64() * 1e3).round(), "ms")
    }

    /// Returns a downtime that is summed over regions.
    pub fn downtime(name: &'static str, downtime: Duration) -> Figure {
        Figure::new(name, downtime.as_secs_f64(), "region-s")
    }

    /// Sets a limit that the run must keep.
    pub fn at_most(self, limit: f64) -> Figure {
        Figure { limit: Some(limit), is_binding: true, ..self }
    }

    /// Sets a target whose miss is only reported.
    pub fn aims_at(self, limit: f64) -> Figure {
        Figure { limit: Some(limit), is_binding: false, ..self }
    }

    /// Returns a description if the value exceeds its limit, or is not a number.
    pub fn miss(&self) -> Option<String> {
        let limit = self.limit.filter(|limit| self.value.is_nan() || self.value > *limit)?;
        Some(format!("{} is {:.3}, and at most {limit:.3} is wanted", self.name, self.value))
    }

    /// Returns whether this figure fails the run.
    pub fn fails(&self) -> bool {
        self.is_binding && self.miss().is_some()
    }
}

/// The worst value of each figure on each storage.
#[derive(Default)]
pub struct Summary(BTreeMap<&'static str, BTreeMap<StorageKind, Figure>>);

impl Summary {
    /// Adds the figure of one round.
    pub fn add(&mut self, storage: StorageKind, figure: Figure) {
        let worst = self.0.entry(figure.name).or_default().entry(storage).or_insert(figure);
        if figure.value.total_cmp(&worst.value).is_gt() {
            *worst = figure;
        }
    }

    /// Prints each figure as `NAME_STORAGE`. A figure with a limit is also printed as `NAME`, for the worse storage.
    pub fn print(&self) -> Figures {
        let mut figures = Figures::default();
        for (name, by_storage) in &self.0 {
            for (storage, figure) in by_storage {
                figures.add(&format!("{name}_{storage}"), figure.value, figure.unit);
            }
        }
        for by_storage in self.0.values() {
            let worst = by_storage.values().max_by(|one, other| one.value.total_cmp(&other.value));
            if let Some(worst @ Figure { limit: Some(limit), .. }) = worst {
                figures.add(worst.name, worst.value, worst.unit);
                println!(
                    "  wanted: at most {limit:.3}; {}",
                    if worst.miss().is_none() { "met" } else { "NOT MET" }
                );
            }
        }
        figures
    }
}
