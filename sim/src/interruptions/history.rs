//! Records the puts of each key, and judges every strict read and every acknowledgement.
//!
//! Every put has a unique value. Calls are ordered by a counter, so a call that a paused datanode completes late overlaps all calls
//! in between. A put whose outcome is unknown may take effect at any later time, until a read has seen it.

use std::collections::BTreeMap;

/// A position in the order of events.
pub(super) type Moment = u64;

struct Put {
    /// The start of the call, and also the value.
    began: Moment,
    /// When the put was acknowledged or first read.
    visible: Option<Moment>,
    /// The epoch of the acknowledgement.
    epoch: Option<u64>,
}

/// The calls to one keyspace.
#[derive(Default)]
pub(super) struct History {
    now: Moment,
    puts: BTreeMap<&'static str, Vec<Put>>,
    dropped: Option<Moment>,
    violation: Option<String>,
}

impl History {
    /// Returns a moment that is later than all earlier ones.
    pub fn now(&mut self) -> Moment {
        self.now += 1;
        self.now
    }

    /// Records the start of a put, and returns its value.
    pub fn begin_put(&mut self, key: &'static str) -> u64 {
        let began = self.now();
        self.puts.entry(key).or_default().push(Put { began, visible: None, epoch: None });
        began
    }

    /// Records that a put was refused, and so must never be read.
    pub fn refused(&mut self, key: &'static str, value: u64) {
        self.puts.entry(key).or_default().retain(|put| put.began != value || put.visible.is_some());
    }

    /// Records and judges an acknowledgement by `writer`.
    pub fn acknowledged(&mut self, key: &'static str, value: u64, epoch: u64, writer: &str) {
        let now = self.now();
        let puts = self.puts.entry(key).or_default();
        let newest = puts.iter().filter(|put| put.is_visible_at(value)).filter_map(|put| put.epoch).max();
        if let Some(put) = puts.iter_mut().find(|put| put.began == value) {
            put.visible.get_or_insert(now);
            put.epoch = Some(epoch);
        }
        if self.dropped.is_some_and(|dropped| dropped < value) {
            self.violate(format!("put after a drop: {writer} acknowledged key {key} under epoch {epoch}"));
        } else if let Some(newest) = newest.filter(|newest| *newest > epoch) {
            self.violate(format!(
                "deposed writer: {writer} acknowledged key {key} under epoch {epoch}, after a put under epoch {newest}"
            ));
        }
    }

    /// Judges a strict read that started at `began` and returned `value`.
    pub fn read(&mut self, key: &'static str, began: Moment, value: Option<u64>, reader: &str) {
        let now = self.now();
        let puts = self.puts.entry(key).or_default();
        let latest = puts.iter().filter(|put| put.is_visible_at(began)).map(|put| put.began).max();
        let is_current = match puts.iter_mut().find(|put| Some(put.began) == value) {
            Some(put) => latest.is_none_or(|latest| latest < *put.visible.get_or_insert(now)),
            None => value.is_none() && latest.is_none(),
        };
        if !is_current {
            self.violate(format!(
                "wrong value: {reader} returned {value:?} for key {key}, expected {latest:?}"
            ));
        }
    }

    /// Records that the drop of the keyspace was acknowledged.
    pub fn keyspace_dropped(&mut self) {
        self.dropped = Some(self.now());
    }

    /// Records that the keyspace was created again, empty.
    pub fn keyspace_created(&mut self) {
        self.dropped = None;
        self.puts.clear();
    }

    /// The first violation.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    fn violate(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }
}

impl Put {
    fn is_visible_at(&self, moment: Moment) -> bool {
        self.visible.is_some_and(|visible| visible < moment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(history: &mut History, epoch: u64) -> u64 {
        let value = history.begin_put("k");
        history.acknowledged("k", value, epoch, "d1");
        value
    }

    fn accepts(history: &mut History, value: Option<u64>) -> bool {
        let began = history.now();
        history.read("k", began, value, "d1");
        history.violation.take().is_none()
    }

    #[test]
    fn a_read_must_return_the_last_acknowledged_value() {
        let mut history = History::default();
        assert!(accepts(&mut history, None));
        let (old, new) = (put(&mut history, 1), put(&mut history, 1));
        let refused = history.begin_put("k");
        history.refused("k", refused);
        assert!(accepts(&mut history, Some(new)));
        for wrong in [None, Some(old), Some(refused)] {
            assert!(!accepts(&mut history, wrong), "{wrong:?}");
        }
    }

    #[test]
    fn a_put_with_an_unknown_outcome_counts_once_it_was_read() {
        let mut history = History::default();
        let (acknowledged, unknown) = (put(&mut history, 1), history.begin_put("k"));
        assert!(accepts(&mut history, Some(acknowledged)));
        assert!(accepts(&mut history, Some(unknown)));
        assert!(!accepts(&mut history, Some(acknowledged)));
    }

    #[test]
    fn a_deposed_writer_and_a_put_after_a_drop_are_violations() {
        let mut history = History::default();
        let overlapping = history.begin_put("k");
        put(&mut history, 2);
        history.acknowledged("k", overlapping, 1, "d1");
        assert_eq!(history.violation(), None);
        put(&mut history, 1);
        assert!(history.violation.take().unwrap().starts_with("deposed writer"));
        history.keyspace_dropped();
        put(&mut history, 2);
        assert!(history.violation().unwrap().starts_with("put after a drop"));
    }
}
