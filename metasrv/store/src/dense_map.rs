//! A map from region id to a small value, with little more memory than the values take.
//!
//! Region ids come from one sequence and are dense, so a presence bit replaces the eight-byte key.

use std::collections::BTreeMap;

/// Number of ids per page, one for each bit of the page's presence mask.
const IDS_PER_PAGE: u64 = u128::BITS as u64;

/// An ordered map from ids to values.
#[derive(Clone, Default, Debug)]
pub(crate) struct DenseMap<T> {
    pages: BTreeMap<u64, Page<T>>,
    len: usize,
}

#[derive(Clone, Default, Debug)]
struct Page<T> {
    present: u128,
    /// One value for each set bit of `present`, in id order.
    values: Vec<T>,
}

impl<T: Copy> Page<T> {
    /// Returns the index of an id's value in `values`, or the insertion index as `Err`.
    fn find(&self, id: u64) -> Result<usize, usize> {
        let before = (self.present & (bit(id) - 1)).count_ones() as usize;
        if self.present & bit(id) == 0 { Err(before) } else { Ok(before) }
    }

    fn get(&self, id: u64) -> Option<T> {
        Some(self.values[self.find(id).ok()?])
    }
}

fn bit(id: u64) -> u128 {
    1 << (id % IDS_PER_PAGE)
}

impl<T: Copy + Default> DenseMap<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, id: u64) -> Option<T> {
        self.pages.get(&(id / IDS_PER_PAGE))?.get(id)
    }

    pub fn insert(&mut self, id: u64, value: T) {
        let page = self.pages.entry(id / IDS_PER_PAGE).or_default();
        match page.find(id) {
            Ok(at) => page.values[at] = value,
            Err(at) => {
                page.values.insert(at, value);
                page.present |= bit(id);
                self.len += 1;
            }
        }
    }

    pub fn remove(&mut self, id: u64) -> Option<T> {
        let page = self.pages.get_mut(&(id / IDS_PER_PAGE))?;
        let value = page.values.remove(page.find(id).ok()?);
        page.values.shrink_to(page.values.len().next_power_of_two());
        page.present &= !bit(id);
        if page.present == 0 {
            self.pages.remove(&(id / IDS_PER_PAGE));
        }
        self.len -= 1;
        Some(value)
    }

    /// Returns the entries with ids above `after` in id order, or all entries for `None`.
    pub fn after(&self, after: Option<u64>) -> impl Iterator<Item = (u64, T)> {
        self.pages.range(after.unwrap_or(0) / IDS_PER_PAGE..).flat_map(move |(number, page)| {
            let ids = (0..IDS_PER_PAGE).map(move |at| number * IDS_PER_PAGE + at);
            ids.filter(move |id| Some(*id) > after).filter_map(move |id| Some((id, page.get(id)?)))
        })
    }
}
