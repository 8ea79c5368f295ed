//! The table with which the tour ends.

use std::time::Duration;

/// The longest write pause and the lost writes of one step of the tour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Measurement {
    /// The longest time that one write waited.
    pub pause: Duration,
    /// Number of acknowledged writes that were missing when read back.
    pub lost: u64,
}

/// The result of a tour.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// Each fault with its measurement, or with `None` if the step was skipped.
    rows: Vec<(&'static str, Option<Measurement>)>,
}

impl Summary {
    /// Appends a row.
    pub fn push(&mut self, fault: &'static str, measured: Option<Measurement>) {
        self.rows.push((fault, measured));
    }

    /// Renders the table, beginning with its header.
    pub fn lines(&self) -> Vec<String> {
        let line = |fault: &str, pause: &str, lost: &str| format!("{fault:<16}{pause:>9}{lost:>14}");
        let rows = self.rows.iter().map(|(fault, measured)| match measured {
            Some(it) => line(fault, &format!("{} ms", it.pause.as_millis()), &it.lost.to_string()),
            None => line(fault, "skipped", "-"),
        });
        std::iter::once(line("FAULT", "PAUSE", "WRITES LOST")).chain(rows).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_step_has_no_figures() {
        let mut summary = Summary::default();
        summary.push("datanode killed", Some(Measurement { pause: Duration::from_millis(5_120), lost: 2 }));
        summary.push("etcd outage", None);
        let expected = [
            "FAULT               PAUSE   WRITES LOST",
            "datanode killed   5120 ms             2",
            "etcd outage       skipped             -",
        ];
        assert_eq!(summary.lines(), expected);
    }
}
