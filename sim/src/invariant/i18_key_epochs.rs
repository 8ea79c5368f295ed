//! I18: a key's epoch never decreases, and increases when the key moves to another region. Epochs therefore
//! order all writers of a key, across splits and merges.
//!
//! A key's epoch is the epoch of the region that contains the key. After each commit that changes a route,
//! the check compares the region and epoch of every key in `KEYS` with their previous values.

use std::collections::BTreeMap;

use super::{Invariant, Moment, Ranges};
use crate::pairs::KEYS;

/// Checks I18: a key's epoch never decreases, and increases when the key changes regions.
#[derive(Default)]
pub struct KeyEpochs {
    ranges: Ranges,
    /// The region that contains each key, and that region's epoch.
    known: BTreeMap<u8, (u64, u64)>,
}

impl Invariant for KeyEpochs {
    fn name(&self) -> &'static str {
        "I18 epochs of keys"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        for commit in moment.commits {
            if !self.ranges.follow(commit) {
                continue;
            }
            for key in KEYS {
                let has = |(_, (range, _)): &(&u64, &(_, u64))| has_key(range, key);
                let Some((region, (_, epoch))) = self.ranges.0.iter().find(has) else { continue };
                let (before, at) = self.known.insert(key, (*region, *epoch)).unwrap_or((*region, 0));
                if *epoch < at || (*epoch == at && before != *region) {
                    return Err(format!(
                        "key {} is in region {region} under epoch {epoch} at revision {}, after region {before} under {at}",
                        char::from(key),
                        commit.revision
                    ));
                }
            }
        }
        Ok(())
    }
}

fn has_key(range: &metasrv_proto::admin::KeyRange, key: u8) -> bool {
    range.has_key(&[key])
}
