//! [`Admission`]: decides which requests and streams get a slot and memory, and refuses the others.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use axum::http::Version;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use datanode::internal::{Forwarder, STREAM_WINDOW, head_bytes, overloaded};
use datanode::shard::Error;

use crate::budget::{Budget, Exchange, Limit, Priority, Required, SMALL_BYTES};
use crate::descriptors::Descriptors;
use crate::key::Key;
use crate::slots::{Group, Groups, Slot, Slots};

/// The budget for bodies. With it, a sidecar leaves most of a container of 256 MiB to its application.
const BUDGET_BYTES: usize = 40 << 20;

/// The memory of an exchange that waits for its request's body.
pub(crate) const EXCHANGE_BYTES: usize = 2 * SMALL_BYTES;

/// The factor by which the shares of streams exceed those of requests. One key often has most of the streams.
const STREAM_SCALE: usize = 3;

/// Returns the bytes that pile up while a body waits for its receiver.
pub(crate) fn backlog(is_from_http2: bool) -> usize {
    2 * SMALL_BYTES + if is_from_http2 { STREAM_WINDOW as usize } else { SMALL_BYTES }
}

/// The client of one request.
pub(crate) struct Claimant {
    pub exchange: Arc<Exchange>,
    /// Whether no request has succeeded on the connection to the first sidecar.
    pub is_newcomer: bool,
    pub is_public: bool,
    pub is_forwarded: bool,
}

/// A request that asks for a slot.
#[derive(Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub claimant: &'a Claimant,
    pub key: Option<&'a Key>,
    pub path: &'a str,
}

pub(crate) struct Admission {
    pub budget: Arc<Budget>,
    pub requests: Arc<Slots>,
    pub streams: Arc<Slots>,
    forwarder: Arc<Forwarder>,
    hasher: RandomState,
}

impl Admission {
    pub fn new(descriptors: Descriptors, forwarder: Arc<Forwarder>) -> Admission {
        Admission {
            budget: Budget::start(BUDGET_BYTES),
            requests: Slots::new(Limit::Requests, descriptors.requests, 1),
            streams: Slots::new(Limit::Streams, descriptors.streams, STREAM_SCALE),
            forwarder,
            hasher: RandomState::new(),
        }
    }

    fn groups(&self, Claim { claimant, key, path }: Claim<'_>) -> Groups {
        let key = key.map(|key| &key.text);
        let connection = claimant.exchange.account.shared_connection().filter(|_| !claimant.is_forwarded);
        [
            Some(Group::Key(self.hasher.hash_one(key.ok_or(path)))),
            if claimant.is_newcomer { Some(Group::Newcomers) } else { connection.map(Group::Connection) },
            Some(Group::Region(key.and_then(|key| self.forwarder.region_of(key.as_bytes())))),
            claimant.is_public.then_some(Group::PublicPort),
        ]
    }

    async fn take(&self, slots: &Arc<Slots>, claim: Claim<'_>, is_patient: bool) -> Result<Arc<Slot>, Error> {
        let (account, groups) = (&claim.claimant.exchange.account, || self.groups(claim));
        let slot = match slots.try_take(account, groups) {
            // The future is large, and would enlarge that of every request.
            Err(_) => Box::pin(slots.take(account, groups, is_patient)).await,
            taken => taken,
        };
        slot.map(Arc::new).map_err(|shortage| {
            self.budget.refusals.count(slots.limit, shortage.cause());
            let what =
                if slots.limit == Limit::Streams { "streams are open" } else { "requests are in progress" };
            overloaded(&format!("{} {what}, and {}", slots.used(), shortage.cause()))
        })
    }

    pub async fn request_slot(&self, claim: Claim<'_>) -> Result<Arc<Slot>, Error> {
        self.take(&self.requests, claim, !claim.claimant.is_newcomer).await
    }

    pub async fn stream_slot(&self, claim: Claim<'_>) -> Result<Arc<Slot>, Error> {
        self.take(&self.streams, claim, false).await
    }

    /// Returns a stream's slot for a request that can also go on in its own.
    pub fn spare_stream_slot(&self, claim: Claim<'_>) -> Option<Arc<Slot>> {
        self.streams.try_take(&claim.claimant.exchange.account, || self.groups(claim)).ok().map(Arc::new)
    }

    /// Charges for memory without which a request cannot go on, if there is any. A regular client may wait for it.
    pub async fn require(
        &self,
        claimant: &Claimant,
        bytes: Option<usize>,
    ) -> Result<Option<Required>, Error> {
        let Some(bytes) = bytes else { return Ok(None) };
        let priority = match claimant.is_newcomer {
            true if bytes > EXCHANGE_BYTES => Priority::Bulk,
            true => Priority::Small,
            false => Priority::Regular,
        };
        let charge = match claimant.exchange.require(bytes, priority) {
            None if priority == Priority::Regular => {
                Box::pin(claimant.exchange.wait_for_reserve(bytes)).await
            }
            charge => charge,
        };
        charge.map(Some).ok_or_else(|| {
            let cause = "the memory for bodies is used up";
            self.budget.refusals.count(Limit::Memory, cause);
            overloaded(cause)
        })
    }

    /// Charges for a large head in HTTP/2. The account of an HTTP/1 connection already has it.
    pub async fn charge_head(&self, claimant: &Claimant, parts: &Parts) -> Result<Option<Required>, Error> {
        let target = parts.uri.path_and_query().map_or("", PathAndQuery::as_str);
        let bytes = if parts.version == Version::HTTP_2 { head_bytes(target, &parts.headers) } else { 0 };
        self.require(claimant, (bytes > SMALL_BYTES).then_some(2 * bytes)).await
    }
}
