//! A wrapper that saves memory on per-node state that is usually empty or rarely read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

/// A value that occupies one word until it is first borrowed mutably.
#[derive(Default)]
pub struct Sparse<T>(Option<Box<T>>);

/// A type that has a shared, static empty value.
pub trait Empty: Default + 'static {
    /// The empty value.
    const EMPTY: &'static Self;
}

impl<K: 'static> Empty for BTreeSet<K> {
    const EMPTY: &'static Self = &BTreeSet::new();
}

impl Empty for String {
    const EMPTY: &'static String = &String::new();
}

impl<T: 'static> Empty for Vec<T> {
    const EMPTY: &'static Self = &Vec::new();
}

impl<K: 'static, V: 'static> Empty for BTreeMap<K, V> {
    const EMPTY: &'static Self = &BTreeMap::new();
}

impl<T: Empty + Clone + PartialEq> Sparse<T> {
    /// Copies `value`. Allocates nothing if the value stays empty.
    pub fn assign(&mut self, value: &T) {
        if **self != *value {
            T::clone_from(self, value);
        }
    }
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
