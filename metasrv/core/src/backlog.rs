//! A bounded write-behind queue that keeps the latest value of each key, in the order in which the keys
//! arrived.
//!
//! A value that is replaced while queued is never written. A value offered while an older one is being
//! written is always written after it. For each key, the store therefore sees a subsequence of the offered
//! values, which always includes the last one.

use std::collections::{BTreeMap, VecDeque};

use crate::time::BootTime;

/// Size limits of a write-behind queue and of each batch taken from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of queued keys.
    pub keys: usize,
    /// Maximum total size of the queued keys and values, in bytes.
    pub bytes: usize,
    /// Maximum number of changes in one batch.
    pub batch_changes: usize,
    /// Maximum total size of the keys and values in one batch, in bytes.
    pub batch_bytes: usize,
}

/// The reason a [`Backlog`] rejected a value. The backlog is left unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// The backlog has reached its key limit or its byte limit.
    Full,
    /// The key and value alone exceed the byte limit of a batch.
    TooLarge,
}

/// One put or delete in a write-behind batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// Key to write or delete.
    pub key: String,
    /// Value to write, or `None` to delete the key.
    pub value: Option<Vec<u8>>,
    /// Time at which the key was queued. Replacing the value does not reset this time.
    pub since: BootTime,
}

impl Item {
    fn bytes(&self) -> usize {
        size(&self.key, self.value.as_deref())
    }
}

/// Returns the combined size of a key and its value, in bytes.
fn size(key: &str, value: Option<&[u8]>) -> usize {
    key.len().saturating_add(value.map_or(0, <[u8]>::len))
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct PendingValue {
    value: Option<Vec<u8>>,
    since: BootTime,
}

/// A bounded write-behind queue that coalesces writes to the same key.
///
/// The caller must have at most one batch in flight at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backlog {
    limits: Limits,
    order: VecDeque<String>,
    waiting: BTreeMap<String, PendingValue>,
    bytes: usize,
}

impl Backlog {
    /// Creates an empty backlog.
    pub fn new(limits: Limits) -> Backlog {
        Backlog { limits, order: VecDeque::new(), waiting: BTreeMap::new(), bytes: 0 }
    }

    /// Queues a value, or a deletion if `value` is `None`. A key that is already queued gets the new value
    /// and keeps its position.
    ///
    /// # Errors
    /// Returns [`Refused`] if a limit would be exceeded. The backlog is then unchanged.
    pub fn offer(&mut self, key: String, value: Option<Vec<u8>>, now: BootTime) -> Result<(), Refused> {
        let size = size(&key, value.as_deref());
        if size > self.limits.batch_bytes {
            return Err(Refused::TooLarge);
        }
        let before = self.waiting.get(&key).map(|waiting| self::size(&key, waiting.value.as_deref()));
        let bytes = self.bytes.saturating_sub(before.unwrap_or(0)).saturating_add(size);
        if bytes > self.limits.bytes || (before.is_none() && self.waiting.len() >= self.limits.keys) {
            return Err(Refused::Full);
        }
        self.bytes = bytes;
        match self.waiting.get_mut(&key) {
            Some(waiting) => waiting.value = value,
            None => {
                self.order.push_back(key.clone());
                self.waiting.insert(key, PendingValue { value, since: now });
            }
        }
        Ok(())
    }

    /// Removes and returns the next batch, oldest key first. The batch is empty if nothing is queued.
    pub fn next_batch(&mut self) -> Vec<Item> {
        let mut batch = Vec::new();
        let mut bytes = 0_usize;
        while batch.len() < self.limits.batch_changes
            && let Some(key) = self.order.front()
        {
            let size = self.waiting.get(key).map_or(0, |waiting| size(key, waiting.value.as_deref()));
            bytes = bytes.saturating_add(size);
            if bytes > self.limits.batch_bytes {
                break;
            }
            let Some(key) = self.order.pop_front() else { break };
            if let Some(PendingValue { value, since }) = self.waiting.remove(&key) {
                self.bytes = self.bytes.saturating_sub(size);
                batch.push(Item { key, value, since });
            }
        }
        batch
    }

    /// Returns a failed batch to the front of the queue, even if that exceeds the limits.
    ///
    /// If a newer value is queued for a key, the newer value is kept and takes the position of the older one.
    pub fn put_back(&mut self, batch: Vec<Item>) {
        for item in batch.into_iter().rev() {
            match self.waiting.get_mut(&item.key) {
                Some(newer) => {
                    newer.since = item.since;
                    self.order.retain(|key| *key != item.key);
                }
                None => {
                    self.bytes = self.bytes.saturating_add(item.bytes());
                    self.waiting
                        .insert(item.key.clone(), PendingValue { value: item.value, since: item.since });
                }
            }
            self.order.push_front(item.key);
        }
    }

    /// Returns the time at which the first key in the queue was queued.
    pub fn oldest(&self) -> Option<BootTime> {
        self.order.front().and_then(|key| self.waiting.get(key)).map(|waiting| waiting.since)
    }

    /// Returns the number of queued keys.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Returns whether enough is queued to fill a batch.
    pub fn fills_a_batch(&self) -> bool {
        self.order.len() >= self.limits.batch_changes || self.bytes >= self.limits.batch_bytes
    }

    /// Returns the total size of the queued keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits { keys: 8, bytes: 200, batch_changes: 3, batch_bytes: 40 };

    fn offer(backlog: &mut Backlog, key: &str, value: &str) -> Result<(), Refused> {
        backlog.offer(key.to_owned(), Some(value.as_bytes().to_vec()), BootTime::ZERO)
    }

    fn shown_value(item: &Item) -> String {
        item.value.as_ref().map_or("removed".to_owned(), |value| String::from_utf8_lossy(value).into_owned())
    }

    fn shown(batch: &[Item]) -> Vec<(String, String)> {
        batch.iter().map(|item| (item.key.clone(), shown_value(item))).collect()
    }

    fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_newer_value_replaces_an_older_one_in_its_place() {
        let mut backlog = Backlog::new(LIMITS);
        offer(&mut backlog, "a", "1").unwrap();
        offer(&mut backlog, "b", "1").unwrap();
        offer(&mut backlog, "a", "2").unwrap();
        assert_eq!(shown(&backlog.next_batch()), pairs(&[("a", "2"), ("b", "1")]));
        assert!(backlog.is_empty());
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn a_removal_takes_the_place_of_a_value_and_a_value_that_of_a_removal() {
        let mut backlog = Backlog::new(LIMITS);
        offer(&mut backlog, "a", "1").unwrap();
        backlog.offer("a".to_owned(), None, BootTime::ZERO).unwrap();
        backlog.offer("b".to_owned(), None, BootTime::ZERO).unwrap();
        offer(&mut backlog, "b", "1").unwrap();
        assert_eq!(backlog.bytes(), 3);
        assert_eq!(shown(&backlog.next_batch()), pairs(&[("a", "removed"), ("b", "1")]));
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn a_batch_that_was_not_written_never_overtakes_newer_values() {
        let mut backlog = Backlog::new(LIMITS);
        offer(&mut backlog, "a", "1").unwrap();
        offer(&mut backlog, "b", "1").unwrap();
        let batch = backlog.next_batch();
        offer(&mut backlog, "c", "1").unwrap();
        offer(&mut backlog, "b", "2").unwrap();
        backlog.put_back(batch);
        assert_eq!(shown(&backlog.next_batch()), pairs(&[("a", "1"), ("b", "2"), ("c", "1")]));
    }

    #[test]
    fn a_full_backlog_refuses_new_keys_and_takes_replacements() {
        let mut backlog = Backlog::new(LIMITS);
        for key in 0..8 {
            offer(&mut backlog, &key.to_string(), "x").unwrap();
        }
        assert_eq!(offer(&mut backlog, "new", "x"), Err(Refused::Full));
        assert_eq!(offer(&mut backlog, "3", "y"), Ok(()));
        assert_eq!(offer(&mut backlog, "3", &"y".repeat(39)), Ok(()));
        assert_eq!(offer(&mut backlog, "3", &"y".repeat(40)), Err(Refused::TooLarge));
    }

    #[test]
    fn a_backlog_is_full_at_its_limits_and_not_before() {
        let mut backlog = Backlog::new(LIMITS);
        for key in 0..5 {
            offer(&mut backlog, &key.to_string(), &"x".repeat(39)).unwrap();
        }
        assert_eq!((backlog.len(), backlog.bytes()), (5, 200));
        assert_eq!(offer(&mut backlog, "5", ""), Err(Refused::Full));
        offer(&mut backlog, "0", &"x".repeat(38)).unwrap();
        assert_eq!(offer(&mut backlog, "5", ""), Ok(()), "a shorter value has made room");
        assert_eq!((backlog.len(), backlog.bytes()), (6, 200));
    }

    #[test]
    fn a_batch_is_filled_by_its_changes_or_by_its_bytes() {
        let mut backlog = Backlog::new(LIMITS);
        for (key, fills) in [("a", false), ("b", false), ("c", true), ("d", true)] {
            offer(&mut backlog, key, "1").unwrap();
            assert_eq!(backlog.fills_a_batch(), fills, "with {key}");
        }
        assert_eq!(backlog.next_batch().len(), 3);
        let mut backlog = Backlog::new(LIMITS);
        offer(&mut backlog, "a", &"x".repeat(38)).unwrap();
        assert!(!backlog.fills_a_batch());
        offer(&mut backlog, "b", "").unwrap();
        assert!(backlog.fills_a_batch());
        offer(&mut backlog, "c", "").unwrap();
        assert_eq!([backlog.next_batch().len(), backlog.next_batch().len()], [2, 1]);
    }

    #[test]
    fn whoever_waits_longest_is_known_also_after_a_batch_that_failed() {
        let mut backlog = Backlog::new(LIMITS);
        assert_eq!(backlog.oldest(), None);
        let at = BootTime::from_millis;
        for (key, since) in [("aa", 1), ("bb", 2), ("aa", 3)] {
            backlog.offer(key.to_owned(), None, at(since)).unwrap();
        }
        assert_eq!(backlog.oldest(), Some(at(1)), "a newer value has not waited for less");
        let batch = backlog.next_batch();
        backlog.offer("aa".to_owned(), None, at(4)).unwrap();
        assert_eq!(backlog.oldest(), Some(at(4)));
        assert_eq!(backlog.bytes(), 2);
        backlog.put_back(batch);
        assert_eq!((backlog.oldest(), backlog.bytes()), (Some(at(1)), 4));
    }

    proptest! {
        /// Checks that, despite failed and retried batches, each key's written values are a subsequence of
        /// its accepted values and end with the last one.
        #[test]
        fn nothing_is_lost_and_nothing_goes_back(
            script in proptest::collection::vec((0_u8..6, 0_u32..30, any::<bool>()), 0..120),
        ) {
            let mut backlog = Backlog::new(LIMITS);
            let mut accepted: BTreeMap<String, Vec<Option<Vec<u8>>>> = BTreeMap::new();
            let mut written: BTreeMap<String, Vec<Option<Vec<u8>>>> = BTreeMap::new();
            for (number, (key, size, fails)) in script.into_iter().enumerate() {
                let key = key.to_string();
                let mut value = number.to_string().into_bytes();
                value.resize(value.len().max(usize::try_from(size).unwrap()), b'.');
                let value = if size == 0 { None } else { Some(value) };
                if backlog.offer(key.clone(), value.clone(), BootTime::ZERO).is_ok() {
                    accepted.entry(key).or_default().push(value);
                }
                if number % 3 == 0 {
                    let batch = backlog.next_batch();
                    prop_assert!(batch.len() <= 3 && batch.iter().map(Item::bytes).sum::<usize>() <= 40);
                    if fails {
                        backlog.put_back(batch);
                    } else {
                        for item in batch {
                            written.entry(item.key).or_default().push(item.value);
                        }
                    }
                }
            }
            while !backlog.is_empty() {
                for item in backlog.next_batch() {
                    written.entry(item.key).or_default().push(item.value);
                }
            }
            prop_assert_eq!(backlog.bytes(), 0);
            for (key, accepted) in accepted {
                let written = written.remove(&key).unwrap_or_default();
                prop_assert_eq!(written.last(), accepted.last());
                let mut rest = accepted.iter();
                prop_assert!(written.iter().all(|value| rest.any(|other| other == value)), "out of order");
            }
        }
    }
}
