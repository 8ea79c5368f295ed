//! A wrapper that saves memory on per-node collections that are usually empty.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

/// A collection that occupies one word until it is first borrowed mutably.
#[derive(Default)]
pub struct Sparse<T>(Option<Box<T>>);

/// A collection type that has a shared, static empty value.
pub trait Empty: Default + 'static {
    /// The empty collection.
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
