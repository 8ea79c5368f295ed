//! Reads the event log from the store, so that any replica can serve it.
//!
//! | request | response |
//! | --- | --- |
//! | no `after` id | the latest `limit` events, oldest first; fewer if they would exceed 2 MiB |
//! | an `after` id | the next events, up to `limit` and 2 MiB; empty if there are no more |
//! | a region | events about that region |
//! | a node | events about that node, including those in which a region left it |
//!
//! The events of one transaction share an id, and a response to `after` never splits them. It stops early if
//! the next transaction does not fit, and exceeds the limits if a single transaction is larger. In an
//! unfiltered response, a record that cannot be decoded appears as an event of kind `unreadable`.

use std::collections::VecDeque;

use metasrv_base::event_kind::EventKind;
use metasrv_base::redact::hide_hot_keys;
use metasrv_proto::admin::{Event, EventsRecord, ListEventsRequest, ListEventsResponse, StoredEvent};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::{ListPosition, Record, Store, StoreError, for_each_record};
use prost::Message as _;
use tonic::Status;

/// Number of events per response if the request sets no limit.
const DEFAULT_LIMIT: usize = 1_000;

/// Largest event limit that a request may set.
const MAX_LIMIT: usize = 10_000;

/// Maximum size of a response: half of the default gRPC client limit. The events of one transaction are no
/// larger than one etcd request.
const MAX_RESPONSE_BYTES: usize = 2 << 20;

/// Number of event log entries per page in a forward scan.
const PAGE_SIZE: usize = 256;

/// Number of entries in the first page of a backward scan. Each further page is four times larger, because
/// the store scans the whole range for every page.
const FIRST_PAGE_SIZE: usize = 64;

/// Returns the stored events that match `request`. Holds only one page of stored entries in memory at a time.
///
/// # Errors
/// Returns `INVALID_ARGUMENT` if the limit is too high, and `UNAVAILABLE` if the store cannot be read.
pub async fn list_events(
    store: &dyn Store,
    keys: &Keys,
    request: &ListEventsRequest,
) -> Result<ListEventsResponse, Status> {
    let limit = match usize::try_from(request.limit).unwrap_or(usize::MAX) {
        0 => DEFAULT_LIMIT,
        limit @ 1..=MAX_LIMIT => limit,
        _ => return Err(Status::invalid_argument(format!("limit: must be at most {MAX_LIMIT}"))),
    };
    let history = HistoryQuery { store, keys, prefix: keys.timeline(), request };
    let events = match request.after {
        0 if request.region_id == 0 && request.node_id == 0 => history.latest(limit).await,
        0 => history.latest_filtered(limit).await,
        after => history.after(after, limit).await,
    };
    let events = events.map_err(|error| Status::unavailable(format!("cannot read the history: {error}")))?;
    Ok(ListEventsResponse { events })
}

/// A `ListEvents` request, with the store and key prefix to read from.
struct HistoryQuery<'a> {
    store: &'a dyn Store,
    keys: &'a Keys,
    prefix: String,
    request: &'a ListEventsRequest,
}

impl HistoryQuery<'_> {
    /// Returns the latest events by scanning backward. Used for unfiltered requests, where nearly every entry
    /// matches.
    async fn latest(&self, limit: usize) -> Result<Vec<Event>, StoreError> {
        let mut events = LatestEvents::new(limit);
        let (mut part, mut before) = (FIRST_PAGE_SIZE, None::<String>);
        while !events.is_full() {
            let place = before.as_deref().map_or(ListPosition::Last, ListPosition::Before);
            let records = self.store.list_part(&self.prefix, place, part).await?;
            let Some(last) = records.last() else { break };
            before = Some(last.key.clone());
            for record in &records {
                self.matching_events(record).into_iter().rev().for_each(|event| events.push_older(event));
            }
            part = part.saturating_mul(4);
        }
        Ok(events.into_list())
    }

    /// Returns the latest events by scanning the whole log forward. Used for filtered requests, where few
    /// entries may match.
    async fn latest_filtered(&self, limit: usize) -> Result<Vec<Event>, StoreError> {
        let mut events = LatestEvents::new(limit);
        let see = |record: &Record| {
            self.matching_events(record).into_iter().for_each(|event| events.push_newer(event))
        };
        for_each_record(self.store, &self.prefix, PAGE_SIZE, see).await?;
        Ok(events.into_list())
    }

    /// Returns the first matching events after `id`, without splitting a transaction.
    async fn after(&self, id: u64, limit: usize) -> Result<Vec<Event>, StoreError> {
        let (mut events, mut bytes) = (Vec::new(), 0_usize);
        let mut after = self.keys.timeline_entry(id);
        loop {
            let records = self.store.list_part(&self.prefix, ListPosition::After(&after), PAGE_SIZE).await?;
            let Some(last) = records.last() else { return Ok(events) };
            after.clone_from(&last.key);
            for record in &records {
                let found = self.matching_events(record);
                bytes = bytes.saturating_add(found.iter().map(encoded_size).sum());
                let full = events.len().saturating_add(found.len()) > limit || bytes > MAX_RESPONSE_BYTES;
                if !events.is_empty() && full {
                    return Ok(events);
                }
                events.extend(found);
            }
            if events.len() >= limit {
                return Ok(events);
            }
        }
    }

    /// Returns the events of one stored entry that match the request.
    fn matching_events(&self, stored: &Record) -> Vec<Event> {
        let id = self.keys.parse_timeline_entry(&stored.key);
        id.map_or_else(Vec::new, |id| decode_events(id, stored, self.request))
    }
}

/// Collects the latest events, within the count and size limits of a response.
struct LatestEvents {
    events: VecDeque<Event>,
    bytes: usize,
    limit: usize,
    /// Whether an older event was dropped because it did not fit.
    full: bool,
}

impl LatestEvents {
    fn new(limit: usize) -> LatestEvents {
        LatestEvents { events: VecDeque::new(), bytes: 0, limit, full: false }
    }

    fn is_full(&self) -> bool {
        self.full || self.events.len() >= self.limit
    }

    /// Adds an event that is older than all collected ones, if it fits.
    fn push_older(&mut self, event: Event) {
        let bytes = self.bytes.saturating_add(encoded_size(&event));
        self.full = self.is_full() || (bytes > MAX_RESPONSE_BYTES && !self.events.is_empty());
        if !self.full {
            self.bytes = bytes;
            self.events.push_front(event);
        }
    }

    /// Adds an event that is newer than all collected ones, and evicts the oldest to stay within the limits.
    fn push_newer(&mut self, event: Event) {
        self.bytes = self.bytes.saturating_add(encoded_size(&event));
        self.events.push_back(event);
        while self.events.len() > self.limit || (self.bytes > MAX_RESPONSE_BYTES && self.events.len() > 1) {
            let oldest = self.events.pop_front().map_or(0, |oldest| encoded_size(&oldest));
            self.bytes = self.bytes.saturating_sub(oldest);
        }
    }

    fn into_list(self) -> Vec<Event> {
        self.events.into()
    }
}

/// Returns the encoded size of an event in a response, in bytes.
fn encoded_size(event: &Event) -> usize {
    event.encoded_len().saturating_add(MESSAGE_OVERHEAD)
}

/// Bytes for the protobuf tag and length of an event in a repeated field.
const MESSAGE_OVERHEAD: usize = 6;

/// Decodes a stored entry, and returns the events that match `request`.
fn decode_events(id: u64, stored: &Record, request: &ListEventsRequest) -> Vec<Event> {
    match record::decode::<EventsRecord>(stored) {
        Ok(EventsRecord { term, at_ms, events }) => {
            let asked = events.into_iter().filter(|event| matches_filter(event, request));
            asked.map(|event| to_wire_event(id, term, at_ms, event)).collect()
        }
        Err(error) if request.region_id == 0 && request.node_id == 0 => {
            let kind = EventKind::Unreadable.as_str().to_owned();
            vec![Event { id, kind, why: error.to_string(), ..Event::default() }]
        }
        Err(_) => Vec::new(),
    }
}

fn matches_filter(event: &StoredEvent, request: &ListEventsRequest) -> bool {
    let region = request.region_id == 0 || event.region_id == request.region_id;
    let node =
        request.node_id == 0 || event.node_id == request.node_id || event.from_node_id == request.node_id;
    region && node
}

fn to_wire_event(id: u64, term: u64, at_ms: u64, event: StoredEvent) -> Event {
    let StoredEvent {
        kind,
        cluster_id,
        region_id,
        node_id,
        from_node_id,
        epoch,
        procedure_id,
        why,
        cause_id,
        actor,
        actor_verified,
        via,
        node_name,
        from_node_name,
    } = event;
    Event {
        id,
        term,
        at_ms,
        kind,
        cluster_id,
        region_id,
        node_id,
        from_node_id,
        epoch,
        procedure_id,
        why: hide_hot_keys(&why).into_owned(),
        cause_id,
        actor,
        actor_verified,
        via,
        node_name,
        from_node_name,
    }
}

#[cfg(test)]
mod tests {
    use metasrv_store::store::memory::MemoryStore;

    use super::*;

    /// Builds an event log with entries 1, 2, 3, …, each with one event per listed region. Region R fails
    /// over from node R to node R + 1.
    async fn history(entries: &[&[u64]]) -> (MemoryStore, Keys) {
        let (store, keys) = (MemoryStore::default(), Keys::new("/m"));
        for (id, regions) in (1..).zip(entries) {
            let event = |region: &u64| StoredEvent {
                kind: "region_failed_over".to_owned(),
                region_id: *region,
                from_node_id: *region,
                node_id: *region + 1,
                ..StoredEvent::default()
            };
            let events = regions.iter().map(event).collect();
            let value = record::encode(&EventsRecord { term: 7, at_ms: 9, events });
            store.put(keys.timeline_entry(id), value).await;
        }
        (store, keys)
    }

    async fn list_ids(store: &MemoryStore, keys: &Keys, request: ListEventsRequest) -> Vec<(u64, u64)> {
        let answer = list_events(store, keys, &request).await.unwrap();
        answer.events.iter().map(|event| (event.id, event.region_id)).collect()
    }

    #[tokio::test]
    async fn without_a_beginning_the_latest_events_are_listed_oldest_first() {
        let (store, keys) = history(&[&[1], &[2, 3, 4], &[5]]).await;
        let all = list_ids(&store, &keys, ListEventsRequest::default()).await;
        assert_eq!(all, [(1, 1), (2, 2), (2, 3), (2, 4), (3, 5)]);
        let limited = list_ids(&store, &keys, ListEventsRequest { limit: 3, ..Default::default() }).await;
        assert_eq!(limited, [(2, 3), (2, 4), (3, 5)]);
    }

    /// Checks that a client that pages by the last id it received misses no event.
    #[tokio::test]
    async fn after_an_id_transactions_are_never_torn() {
        let (store, keys) = history(&[&[1], &[2], &[3, 4], &[5, 6, 7]]).await;
        let after = |after| ListEventsRequest { after, limit: 2, ..Default::default() };
        assert_eq!(list_ids(&store, &keys, after(1)).await, [(2, 2)], "the next two would not fit whole");
        assert_eq!(list_ids(&store, &keys, after(2)).await, [(3, 3), (3, 4)]);
        assert_eq!(
            list_ids(&store, &keys, after(3)).await,
            [(4, 5), (4, 6), (4, 7)],
            "larger than the limit"
        );
        assert_eq!(list_ids(&store, &keys, after(4)).await, []);
    }

    /// Checks that responses stay within the size limit, and that paging still returns every event. The log
    /// has 8 MiB, and one entry is as large as a transaction can be.
    #[tokio::test]
    async fn an_answer_is_bounded_in_bytes_too() {
        let (store, keys) = (MemoryStore::default(), Keys::new("/m"));
        let event =
            |region_id, bytes| StoredEvent { region_id, why: "w".repeat(bytes), ..StoredEvent::default() };
        for id in 1..=800 {
            let region = 1 + id % 2;
            let events =
                if id == 400 { vec![event(region, 100_000); 10] } else { vec![event(region, 3_000); 3] };
            let value = record::encode(&EventsRecord { term: 7, at_ms: 9, events });
            store.put(keys.timeline_entry(id), value).await;
        }
        let ask = async |request: ListEventsRequest| list_events(&store, &keys, &request).await.unwrap();
        let all = ListEventsRequest { limit: 10_000, ..Default::default() };
        let latest = ask(all).await;
        assert!(latest.encoded_len() <= MAX_RESPONSE_BYTES, "{}", latest.encoded_len());
        assert_eq!(latest.events.last().map(|event| event.id), Some(800));
        assert!(latest.events.len() > 600, "{}", latest.events.len());
        let (mut after, mut seen) = (1, 3);
        loop {
            let answer = ask(ListEventsRequest { after, ..all }).await;
            let Some(last) = answer.events.last() else { break };
            assert!(answer.encoded_len() <= MAX_RESPONSE_BYTES, "{}", answer.encoded_len());
            (after, seen) = (last.id, seen + answer.events.len());
        }
        assert_eq!((after, seen), (800, 799 * 3 + 10), "nothing is left out");
        let region = ask(ListEventsRequest { region_id: 1, ..all }).await;
        assert!(region.encoded_len() <= MAX_RESPONSE_BYTES && region.events.len() > 600);
        assert_eq!(region.events.last().map(|event| (event.id, event.region_id)), Some((800, 1)));
    }

    #[tokio::test]
    async fn a_region_and_a_node_filter_events_on_either_side() {
        let (store, keys) = history(&[&[1, 2], &[3, 2]]).await;
        let region = ListEventsRequest { region_id: 2, ..Default::default() };
        assert_eq!(list_ids(&store, &keys, region).await, [(1, 2), (2, 2)]);
        let node = ListEventsRequest { node_id: 3, ..Default::default() };
        assert_eq!(list_ids(&store, &keys, node).await, [(1, 2), (2, 3), (2, 2)], "to node 3, and from it");
    }

    #[tokio::test]
    async fn an_unreadable_entry_is_an_event_and_hides_no_other() {
        let (store, keys) = history(&[&[1], &[2]]).await;
        store.put(keys.timeline_entry(1), vec![9]).await;
        let answer = list_events(&store, &keys, &ListEventsRequest::default()).await.unwrap();
        assert_eq!(answer.events[0].kind, "unreadable");
        assert!(answer.events[0].why.contains("format 9"), "{:?}", answer.events[0]);
        assert_eq!((answer.events[1].id, answer.events[1].term, answer.events[1].at_ms), (2, 7, 9));
        assert_eq!(
            list_ids(&store, &keys, ListEventsRequest { region_id: 2, ..Default::default() }).await,
            [(2, 2)]
        );
    }

    #[tokio::test]
    async fn a_limit_that_is_too_high_is_refused_by_name() {
        let (store, keys) = history(&[]).await;
        let request = ListEventsRequest { limit: 10_001, ..Default::default() };
        let refused = list_events(&store, &keys, &request).await.unwrap_err();
        assert!(refused.message().starts_with("limit: "), "{refused}");
    }
}
