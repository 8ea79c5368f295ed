//! A restore across splits and merges.
