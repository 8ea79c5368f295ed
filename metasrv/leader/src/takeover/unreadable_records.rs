//! Handles stored records that cannot be decoded. A corrupt record affects only the object that it describes.
//!
//! | corrupt record | effect |
//! | --- | --- |
//! | a route | the region has no writer: its datanode closes it, and the data is kept |
//! | a node's process | the node is recorded again once all leases of earlier processes have expired |
//! | an operator setting or a procedure | it is ignored |
//! | a placement | a region of a keyspace gets new followers, and any other region loses its followers |
//! | the region id counter | a million ids are skipped, so that none is allocated twice |
//!
//! A record written by a newer version does not count as corrupt. A replica that cannot decode such a record
//! refuses to lead.

use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::incarnation::Holder;
use metasrv_store::mirror::state::{MirroredState, Unreadable};
use metasrv_store::schema::keys::Keys;

use super::candidate::TakeoverError;
use crate::leader::UnreadableRecord;
use crate::routes::RegionIdCounter;

/// Number of region ids skipped when the counter cannot be trusted. Regions with ids above all current ones
/// may have been dropped, and their data may still exist.
const SKIPPED_REGION_IDS: u64 = 1_000_000;

impl UnreadableRecord {
    /// Returns the unreadable records of the stored state, and logs each.
    ///
    /// # Errors
    /// [`TakeoverError::Record`] if a newer version of metasrv wrote one of them.
    pub fn from_state(keys: &Keys, state: &MirroredState) -> Result<Vec<UnreadableRecord>, TakeoverError> {
        let mut left_out = Vec::new();
        // Ignore lease records, because the node's next heartbeat overwrites them.
        let others = state.unreadable.iter().filter(|(key, _)| !key.starts_with(&keys.leases()));
        for (key, (revision, why)) in others {
            let why = match why {
                Unreadable::Record(error) if error.is_newer => {
                    return Err(TakeoverError::Record(error.clone()));
                }
                // The takeover replaces a corrupt placement.
                Unreadable::Record(_) if keys.parse_placement(key).is_some() => continue,
                Unreadable::Record(error) => error.why.clone(),
                Unreadable::Key => "the key does not match metasrv's key layout".to_owned(),
            };
            tracing::error!(key, why, "ignoring a record that cannot be decoded");
            left_out.push(UnreadableRecord { key: key.clone(), revision: *revision, why });
        }
        Ok(left_out)
    }

    /// If this is a node record, returns the node and a placeholder lease holder. The placeholder matches no
    /// real process, so every process waits for the leases that it may hold.
    pub fn placeholder_holder(&self, keys: &Keys) -> Option<(NodeKey, Holder)> {
        Some((keys.parse_node(&self.key)?, Holder::recorded(Incarnation::default())))
    }
}

/// Returns the last allocated region id, based on the stored counter and the existing regions.
pub fn recover_region_counter(
    keys: &Keys,
    state: &MirroredState,
    left_out: &[UnreadableRecord],
) -> RegionIdCounter {
    let counter_key = keys.region_sequence();
    let unreadable = left_out.iter().find(|left_out| left_out.key == counter_key);
    let routed = state.routes.values().filter_map(|regions| regions.keys().last().copied());
    let hidden = left_out.iter().filter_map(|left_out| keys.parse_region(&left_out.key));
    let highest = routed.chain(hidden).max().unwrap_or(RegionId(0)).0;
    let (counted, revision) =
        state.sequence.as_ref().map_or((0, 0), |held| (held.value.value, held.revision));
    if unreadable.is_none() && counted >= highest {
        return RegionIdCounter { last: counted, revision };
    }
    tracing::error!(
        key = counter_key,
        counted,
        highest,
        skipped = SKIPPED_REGION_IDS,
        "the region id counter is corrupt or too low; continuing well above the highest region id"
    );
    RegionIdCounter {
        last: highest.saturating_add(SKIPPED_REGION_IDS),
        revision: unreadable.map_or(revision, |counter| counter.revision),
    }
}
