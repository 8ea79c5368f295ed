//! Compares a region with the state that it is known to have served, before an open changes its record.
//!
//! A record or a head that was read earlier may be outdated. So a finding counts only if a second read confirms it.

use datanode::{DurableState, Epoch, OpenRequest, RegionId};
use object_store::ObjectStoreExt as _;

use crate::engine::Head;
use crate::error::Error;
use crate::node::Node;
use crate::record::Record;
use crate::records::{self, Versioned};

/// The state that an open must find.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Required {
    pub served: Option<DurableState>,
    /// Whether the region belongs to a keyspace.
    pub has_range: bool,
}

impl Required {
    /// Returns the last epoch under which the record was opened for writing. A fence raises only the record's own epoch.
    fn opened_at(self, record: &Record) -> Epoch {
        Epoch(if self.has_range { record.range().map_or(0, |range| range.epoch) } else { record.epoch })
    }

    /// Fails if the record is from before the served epoch. Returns the current record if `stored` is outdated.
    pub async fn check_record(
        self,
        node: &Node,
        region: RegionId,
        stored: &Versioned,
    ) -> Result<Option<Versioned>, Error> {
        let opened_at = self.opened_at(&stored.record);
        let Some(served) = self.served.filter(|served| opened_at < served.epoch) else { return Ok(None) };
        let found = match opened_at {
            Epoch(0) => "no data of it".to_owned(),
            epoch => format!("its state of epoch {epoch}"),
        };
        let finding =
            format!("region {region} has served under epoch {}, but the bucket has {found}", served.epoch);
        confirm(node, region, stored, finding).await
    }

    /// Also fails if the database lacks a log object of the served epoch.
    pub async fn check(
        self,
        node: &Node,
        region: RegionId,
        stored: &Versioned,
        head: Option<Head>,
    ) -> Result<Option<Versioned>, Error> {
        let state = |head: Option<Head>| {
            DurableState::new(self.opened_at(&stored.record), head.map_or(0, |head| head.last_log))
        };
        let Some(served) = self.served.filter(|served| served.is_missing_from(state(head))) else {
            return Ok(None);
        };
        if let Some(newer) = self.check_record(node, region, stored).await? {
            return Ok(Some(newer));
        }
        if let Some(path) = &stored.record.database {
            // The writer has usually gone on since a migration's target read the head.
            let log = format!("{path}/wal/{:020}.sst", served.position).into();
            if node.bucket().head(&log).await.is_ok_and(|log| log.size > 0)
                || !served.is_missing_from(state(Some(node.engines.head(region, path).await?)))
            {
                return Ok(None);
            }
        }
        let (wanted, found) = (served.position, state(head).position);
        let finding = format!(
            "region {region} has acknowledged log object {wanted}, but its log in the bucket ends at {found}"
        );
        confirm(node, region, stored, finding).await
    }
}

/// Fails if the bucket lacks the state that a candidate's region has served, as a copy on another server does.
pub(crate) async fn check_candidate(node: &Node, request: &OpenRequest) -> Result<(), Error> {
    let required = Required { served: request.served, has_range: request.range.is_some() };
    let stored = records::load(node.bucket(), request.region).await?;
    let head = match &stored.record.database {
        Some(path) => Some(node.engines.head(request.region, path).await?),
        None => None,
    };
    // A record that has changed meanwhile has a live writer, so it is in no copy.
    required.check(node, request.region, &stored, head).await.map(drop)
}

/// Fails with `finding`, unless the record has changed since `stored` was read.
pub(crate) async fn confirm(
    node: &Node,
    region: RegionId,
    stored: &Versioned,
    finding: String,
) -> Result<Option<Versioned>, Error> {
    let found = records::load(node.bucket(), region).await?;
    if found.record.nonce == stored.record.nonce { Err(Error::Behind(finding)) } else { Ok(Some(found)) }
}
