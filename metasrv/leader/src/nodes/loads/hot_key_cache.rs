//! Remembers one datanode's recent replies about hot keys, which limits the rate of queries to it.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::SampledKey;

/// Time for which a reply is reused, however many consoles request it.
const REPLY_TTL: Duration = Duration::from_secs(1);

/// Maximum number of cached replies, and therefore of queries per [`REPLY_TTL`]: two full lists of hot regions.
const MAX_REPLIES: usize = 40;

/// Time without queries after the datanode has failed to reply.
const BACK_OFF: Duration = Duration::from_secs(2);

/// A cache behind a lock that is held during a query, so that a datanode has at most one query in flight.
pub type SharedHotKeyCache = Arc<tokio::sync::Mutex<HotKeyCache>>;

/// The recent replies of one datanode.
#[derive(Default)]
pub struct HotKeyCache {
    replies: Vec<(RegionId, BootTime, Option<SampledKey>)>,
    paused_until: BootTime,
}

/// The result of a lookup in a [`HotKeyCache`].
#[derive(PartialEq, Debug)]
pub(crate) enum Lookup {
    /// The caller must use this result. `None` if the region has no hot key, or no query is allowed now.
    Done(Option<SampledKey>),
    /// The caller may query the datanode.
    Missing,
}

impl HotKeyCache {
    pub(crate) fn lookup(&mut self, region: RegionId, now: BootTime) -> Lookup {
        self.replies.retain(|(_, received_at, _)| now.since(*received_at) < REPLY_TTL);
        match self.replies.iter().find(|(id, ..)| *id == region) {
            Some((.., key)) => Lookup::Done(key.clone()),
            None if now < self.paused_until || self.replies.len() >= MAX_REPLIES => Lookup::Done(None),
            None => Lookup::Missing,
        }
    }

    pub(crate) fn record_reply(&mut self, region: RegionId, key: Option<SampledKey>, now: BootTime) {
        self.replies.push((region, now, key));
    }

    pub(crate) fn record_failure(&mut self, now: BootTime) {
        self.paused_until = now + BACK_OFF;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_limited_by_age_number_and_failures() {
        let (mut cache, now) = (HotKeyCache::default(), BootTime::from_millis(10_000));
        let key = Some(SampledKey { key: b"a".to_vec(), percent: 95, truncated: false });
        assert_eq!(cache.lookup(RegionId(1), now), Lookup::Missing);
        (1..=40).for_each(|id| cache.record_reply(RegionId(id), key.clone(), now));
        assert_eq!(cache.lookup(RegionId(1), now), Lookup::Done(key));
        assert_eq!(cache.lookup(RegionId(41), now), Lookup::Done(None));
        assert_eq!(cache.lookup(RegionId(1), now + REPLY_TTL), Lookup::Missing);
        cache.record_failure(now + REPLY_TTL);
        assert_eq!(cache.lookup(RegionId(1), now + REPLY_TTL), Lookup::Done(None));
        assert_eq!(cache.lookup(RegionId(1), now + REPLY_TTL + BACK_OFF), Lookup::Missing);
    }
}
