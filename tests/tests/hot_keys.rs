//! Finding the hottest key, and the keys that cannot be written.
