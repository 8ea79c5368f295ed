//! Splits and merges that cannot finish.
