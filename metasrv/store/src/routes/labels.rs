//! Interns the group labels of routes, so that a route needs only four bytes for its label.
//!
//! A label's number is reused only after no route has the label and the ring has evicted every change that
//! may refer to it. Otherwise a lagging client would receive the wrong label.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The number of an interned group label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Label(pub(super) u32);

impl Label {
    /// The label of a region that belongs to no group.
    pub const NONE: Label = Label(u32::MAX);
}

struct Slot {
    text: Arc<str>,
    /// Number of routes that have this label.
    used: usize,
    /// Sequence number of the first route change after the label's last use.
    freed: u64,
    /// Whether the label's number is in the queue of free numbers.
    queued: bool,
}

/// A reference-counted interner for the group labels of routes.
#[derive(Default)]
pub struct Labels {
    slots: Vec<Slot>,
    numbers: HashMap<Arc<str>, u32>,
    /// Label numbers whose use count dropped to zero, each listed once. Some may be in use again.
    free: VecDeque<u32>,
}

impl Labels {
    /// Interns `text` and increments its use count. `kept` is the sequence number of the oldest route change
    /// that can still be sent to clients.
    pub fn acquire(&mut self, text: &str, kept: u64) -> Label {
        if text.is_empty() {
            return Label::NONE;
        }
        if let Some(slot) = self.numbers.get(text).and_then(|number| self.slots.get_mut(index(*number))) {
            slot.used = slot.used.saturating_add(1);
            return self.numbers.get(text).copied().map_or(Label::NONE, Label);
        }
        let text: Arc<str> = Arc::from(text);
        let number = match self.pop_reusable(kept) {
            Some(number) => number,
            // The store cannot hold four billion distinct labels, so the number never overflows.
            None => u32::try_from(self.slots.len()).unwrap_or(u32::MAX),
        };
        let slot = Slot { text: Arc::clone(&text), used: 1, freed: 0, queued: false };
        match self.slots.get_mut(index(number)) {
            Some(before) => {
                self.numbers.remove(&before.text);
                *before = slot;
            }
            None => self.slots.push(slot),
        }
        self.numbers.insert(text, number);
        Label(number)
    }

    /// Decrements a label's use count. `next` is the sequence number that the next route change will get.
    pub fn release(&mut self, label: Label, next: u64) {
        let Some(slot) = self.slots.get_mut(index(label.0)) else { return };
        slot.used = slot.used.saturating_sub(1);
        if slot.used == 0 {
            slot.freed = next;
            if !slot.queued {
                slot.queued = true;
                self.free.push_back(label.0);
            }
        }
    }

    /// Returns the text of a label, or an empty string for [`Label::NONE`].
    pub fn text(&self, label: Label) -> &str {
        self.slots.get(index(label.0)).map_or("", |slot| &slot.text)
    }

    /// Returns a label number to which no route and no retained change refers.
    fn pop_reusable(&mut self, kept: u64) -> Option<u32> {
        for _ in 0..self.free.len() {
            let number = self.free.pop_front()?;
            let Some(slot) = self.slots.get_mut(index(number)) else { continue };
            match slot.used {
                0 if slot.freed <= kept => return Some(number),
                0 => {
                    // Stop searching, because nearly all numbers further back in the queue were freed later.
                    self.free.push_back(number);
                    return None;
                }
                _ => slot.queued = false,
            }
        }
        None
    }
}

fn index(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_stands_once_and_none_is_empty() {
        let mut labels = Labels::default();
        let (a, b) = (labels.acquire("a", 0), labels.acquire("b", 0));
        assert_eq!(labels.acquire("a", 0), a);
        assert_eq!((labels.text(a), labels.text(b), labels.text(Label::NONE)), ("a", "b", ""));
        assert_eq!(labels.acquire("", 0), Label::NONE);
        labels.release(Label::NONE, 0);
    }

    /// Checks that a label's number is not reused while a lagging client may still receive a change with that
    /// label.
    #[test]
    fn a_number_is_used_again_only_when_no_change_speaks_of_it() {
        let mut labels = Labels::default();
        let old = labels.acquire("old", 0);
        labels.release(old, 5);
        assert_ne!(labels.acquire("new", 4), old, "change 4 may have the old label");
        assert_eq!(labels.text(old), "old");
        let newer = labels.acquire("newer", 5);
        assert_eq!((newer, labels.text(newer)), (old, "newer"));
    }

    #[test]
    fn a_label_that_came_back_is_not_given_away() {
        let mut labels = Labels::default();
        let back = labels.acquire("back", 0);
        labels.release(back, 1);
        assert_eq!(labels.acquire("back", 9), back, "it comes back under its number");
        let other = labels.acquire("other", 9);
        assert_ne!(other, back);
        labels.release(back, 2);
        labels.release(other, 2);
        assert_eq!(labels.acquire("back", 9), back);
        for number in 0..100 {
            let text = format!("label {number}");
            let label = labels.acquire(&text, 9);
            assert_ne!(label, back);
            assert_eq!((labels.text(label), labels.text(back)), (text.as_str(), "back"));
        }
    }
}
