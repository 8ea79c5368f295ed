//! Collections that stay empty for most nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

/// A collection that takes one word until it is first borrowed for a change.
#[derive(Default)]
pub struct Sparse<T>(Option<Box<T>>);

/// A collection with an empty value for all to read.
pub trait Empty: Default + 'static {
    /// That value.
    const EMPTY: &'static Self;
}

impl<K: 'static> Empty for BTreeSet<K> {
    const EMPTY: &'static Self = &BTreeSet::new();
}

impl<K: 'static, V: 'static> Empty for BTreeMap<K, V> {
    const EMPTY: &'static Self = &BTreeMap::new();
}

impl<T: Empty> Deref for Sparse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Empty> DerefMut for Sparse<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}
