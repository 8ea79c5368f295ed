//! The kinds of faults, and the lanes in which they run. To add a kind, add a `fault!` to a lane of [`LANES`].
//!
//! A fault names its target by role ("the leader", "the datanode that serves this key"), so that it hits a process with work to
//! lose wherever the regions are by then. It heals what it breaks, and returns what it hit. After an error it is retried.

use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use metasrv_client::MetaClient;
use metasrv_proto::admin::{
    CancelProcedureRequest, CordonNodeRequest, DrainNodeRequest, MergeRequest, SplitRequest,
};
use metasrv_tests::copies::read_events;
use metasrv_tests::wait::reach;
use tokio::time::{sleep, timeout};

use super::injector::{Attempt, COMMAND_TIMEOUT};
use crate::workload::KEYSPACES;
use crate::workload::registers::{PER_KEYSPACE, Register};
use crate::world::MEMBERS;
use crate::world::outage::Outage::{
    Cut, Kill, Partition, Pause, Promotion, ReplicationStall, Silence, StorageHang, Switchover,
};
use crate::world::outage::Target;
use crate::{REASON, text};

/// One kind of fault.
pub struct Fault {
    /// The name under which the fault is selected and counted.
    pub kind: &'static str,
    pub(super) inject: for<'a> fn(&'a Attempt<'a>) -> LocalBoxFuture<'a, Result<String, String>>,
}

macro_rules! fault {
    ($kind:literal, |$attempt:ident| $inject:expr) => {
        Fault { kind: $kind, inject: |$attempt| Box::pin(async move { $inject }) }
    };
}

/// A sequence of faults. Lanes run concurrently. A lane repeats a cycle that has each of its faults once, in random order.
pub struct Lane {
    /// The kinds of faults.
    pub faults: &'static [Fault],
    /// Milliseconds before each cycle.
    pub rest_ms: Range<u64>,
    /// Milliseconds before each fault.
    pub gap_ms: Range<u64>,
    /// Milliseconds until a fault is healed.
    pub hold_ms: Range<u64>,
    /// The indexes of the registers that the faults aim at.
    pub registers: Range<usize>,
    /// The lane runs only if `--with` or `--only` selects its faults.
    pub is_optional: bool,
    /// The faults hit the storage's server, which a directory does not have.
    pub needs_storage_server: bool,
    /// The faults hit a primary and standby of PostgreSQL. The lane runs by default on that storage.
    pub needs_standby: bool,
}

const LANE: Lane = Lane {
    faults: &[],
    rest_ms: 0..1,
    gap_ms: 0..1,
    hold_ms: 0..1,
    registers: 0..PER_KEYSPACE * KEYSPACES.len(),
    is_optional: false,
    needs_storage_server: false,
    needs_standby: false,
};

const RANGES: Lane = Lane {
    faults: &[
        fault!("split", |at| change(at, Change::Split).await),
        fault!("merge", |at| change(at, Change::Merge).await),
    ],
    gap_ms: 100..700,
    ..LANE
};

/// All lanes. Their times are for a full round, and scale with its length.
pub static LANES: &[Lane] = &[
    // Two lanes fail datanodes. Two of six stay below the share of silent datanodes at which the brake holds failovers.
    // The holds lie on both sides of the region lease of 5 s.
    Lane {
        faults: &[
            fault!("datanode-kill", |at| at.outage(at.owner(at.register)?, Kill).await),
            fault!("datanode-pause", |at| at.outage(at.owner(at.register)?, Pause).await),
            fault!("datanode-cut", |at| at.outage(at.owner(at.register)?, Cut).await),
            fault!("datanode-partition", |at| at.outage(at.owner(at.register)?, Partition).await),
        ],
        gap_ms: 0..1_000,
        hold_ms: 500..8_000,
        ..LANE
    },
    Lane {
        faults: &[
            fault!("interrupted-split", |at| interrupt(at, Change::Split).await),
            fault!("interrupted-merge", |at| interrupt(at, Change::Merge).await),
        ],
        gap_ms: 200..1_500,
        hold_ms: 100..3_000,
        ..LANE
    },
    // The rests leave time for failovers under each leader.
    Lane {
        faults: &[
            fault!("leader-kill", |at| at.outage(at.leader().await?, Kill).await),
            fault!("leader-pause", |at| at.outage(at.leader().await?, Pause).await),
            fault!("leader-cut", |at| at.outage(at.leader().await?, Cut).await),
            fault!("leader-partition", |at| at.outage(at.leader().await?, Partition).await),
            fault!("leader-transfer", |at| transfer(at).await),
        ],
        rest_ms: 6_000..16_000,
        gap_ms: 500..3_000,
        hold_ms: 500..3_000,
        ..LANE
    },
    Lane {
        faults: &[fault!("etcd-pause", |at| at.outage(Target::Etcd(at.step.random % MEMBERS), Pause).await)],
        gap_ms: 6_000..16_000,
        hold_ms: 500..2_500,
        ..LANE
    },
    // Two lanes for each keyspace, so that its splits and merges also race each other.
    Lane { registers: 0..PER_KEYSPACE, ..RANGES },
    Lane { registers: 0..PER_KEYSPACE, ..RANGES },
    Lane { registers: PER_KEYSPACE..2 * PER_KEYSPACE, ..RANGES },
    Lane { registers: PER_KEYSPACE..2 * PER_KEYSPACE, ..RANGES },
    Lane {
        faults: &[fault!("drain", |at| drain(at).await)],
        gap_ms: 1_000..4_000,
        hold_ms: 500..2_500,
        ..LANE
    },
    Lane {
        faults: &[
            fault!("storage-hang", |at| at.outage(at.owner(at.register)?, StorageHang).await),
            fault!("storage-kill", |at| at.outage(Target::Storage, Kill).await),
        ],
        gap_ms: 4_000..10_000,
        hold_ms: 500..4_000,
        is_optional: true,
        needs_storage_server: true,
        ..LANE
    },
    // The holds lie on both sides of the 4 s after which a node has abandoned a commit that waits for the standby.
    Lane {
        faults: &[
            fault!("database-stall", |at| at.outage(Target::Storage, ReplicationStall).await),
            fault!("database-promotion", |at| at.outage(Target::Storage, Promotion).await),
            fault!("database-switchover", |at| at.outage(Target::Storage, Switchover).await),
            fault!("database-silence", |at| at.outage(Target::Storage, Silence).await),
        ],
        gap_ms: 3_000..6_000,
        hold_ms: 2_000..7_000,
        needs_standby: true,
        ..LANE
    },
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    /// Splits a region at a key.
    Split,
    /// Merges a key's region into its left neighbour.
    Merge,
}

async fn transfer(at: &Attempt<'_>) -> Result<String, String> {
    let admin = at.meta.admin().with_deadline(COMMAND_TIMEOUT);
    Ok(format!("term {} ended", admin.transfer_leadership("", REASON).await.map_err(text)?))
}

async fn change(at: &Attempt<'_>, change: Change) -> Result<String, String> {
    let (right, left) = find_bound(at, change)?;
    if change == Change::Merge {
        // A merge may begin with a migration, which would block this lane until the outage ends.
        at.owner(left).and(at.owner(right))?;
    }
    request_change(at, change, right).await
}

/// Requests a split or merge, and kills or pauses the datanode that takes the keys over: within 12 ms, or at the response.
async fn interrupt(at: &Attempt<'_>, change: Change) -> Result<String, String> {
    let random = at.step.random;
    let (outage, kind) = if random & 1 == 0 { (Kill, "datanode-kill") } else { (Pause, "datanode-pause") };
    let delay =
        if random & 2 == 0 { Duration::from_millis((random as u64 >> 2) % 12) } else { COMMAND_TIMEOUT };
    let (right, left) = find_bound(at, change)?;
    let target = at.owner(left)?;
    // The outage may begin before a refusal arrives. Repeating it for a quarantined region would prolong the quarantine.
    let regions =
        at.meta.admin().with_deadline(COMMAND_TIMEOUT).list_regions(None).await.map_err(text)?.regions;
    let ids = [at.client.locate(&left.key)?.region_id, at.client.locate(&right.key)?.region_id];
    if let Some(region) = regions.iter().find(|region| ids.contains(&region.region_id) && !region.writable) {
        return Err(format!("region {} is not writable", region.region_id));
    }
    let request = request_change(at, change, right).shared();
    if let Ok(Err(refusal)) = timeout(delay, request.clone()).await {
        return Err(refusal);
    }
    let (failed, changed) = tokio::join!(at.outage(target, outage), request);
    let name = failed?;
    // The outage counts, even if the change is not confirmed.
    let regions = changed
        .inspect_err(|why| at.record(kind, format!("{name}, during a {change:?} that failed: {why}")))?;
    Ok(format!("{regions}; {outage:?} of {name}"))
}

/// Finds the nearest bound at or after the attempt's register. Returns the first register above the bound and the last one below.
fn find_bound(at: &Attempt<'_>, change: Change) -> Result<(&'static Register, &'static Register), String> {
    let region = |register: &Register| at.client.locate(&register.key).ok().map(|route| route.region_id);
    (0..PER_KEYSPACE)
        .map(|distance| (at.register.after(distance + 1), at.register.after(distance)))
        .filter(|(right, left)| right.index > left.index)
        .find(|(right, left)| (region(right) == region(left)) == (change == Change::Split))
        .ok_or_else(|| format!("the keyspace of {} has no place for a {change:?}", at.register.key.name))
}

/// Splits or merges at a register. Returns the regions and their new epoch.
async fn request_change(at: &Attempt<'_>, change: Change, register: &Register) -> Result<String, String> {
    let (keyspaces, name) = (at.meta.keyspaces().with_deadline(COMMAND_TIMEOUT), &register.key.name);
    let (keyspace, reason) = (KEYSPACES[register.key.keyspace].0.to_owned(), REASON.to_owned());
    let (left, right, epoch) = match change {
        Change::Split => {
            let request = SplitRequest { keyspace, at: register.place.clone(), reason, ..Default::default() };
            let done = keyspaces.split(request).await.map_err(text)?;
            (done.left_region_id, done.right_region_id, done.epoch)
        }
        Change::Merge => {
            // The initial bounds of the hash keyspace lie between keys.
            let located = keyspaces.locate(&keyspace, vec![name.clone().into()]).await.map_err(text)?;
            let range = located.routes.into_iter().find_map(|route| route.range);
            let at = range.ok_or_else(|| format!("{name} has no route"))?.start;
            let done = keyspaces.merge(MergeRequest { keyspace, at, reason }).await.map_err(text)?;
            (done.region_id, done.merged_region_id, done.epoch)
        }
    };
    Ok(format!("at {name}: regions {left} and {right}, epoch {epoch}"))
}

/// Drains the register's datanode for the step's hold, then uncordons it. The drain took effect if a region migrated away.
async fn drain(at: &Attempt<'_>) -> Result<String, String> {
    let node_id = at.client.locate(&at.register.key)?.node_id;
    let request = DrainNodeRequest { node_id, reason: REASON.to_owned(), ..Default::default() };
    let begun = at.meta.operations().with_deadline(COMMAND_TIMEOUT).drain_node(request).await;
    if begun.is_ok() {
        sleep(at.step.hold).await;
    }
    // A request that failed may have started a drain too.
    reach("the drain ends", async || end_drain(at.meta, node_id).await).await?;
    let (id, mut events) = (begun.map_err(text)?.procedure_id, Vec::new());
    read_events(at.meta, &mut events).await?;
    let since = events.iter().skip_while(|event| event.procedure_id != id);
    match since.filter(|event| event.kind == "region_migrated" && event.from_node_id == node_id).count() {
        0 => Err(format!("no region left datanode {node_id}")),
        moved => Ok(format!("datanode-{node_id}, {moved} regions migrated")),
    }
}

/// Cancels any running drain, and uncordons the datanode.
pub(super) async fn end_drain(meta: &MetaClient, node_id: u64) -> Result<(), String> {
    let (operations, reason) = (meta.operations(), REASON.to_owned());
    for drain in
        operations.procedures().await.map_err(text)?.procedures.iter().filter(|it| it.kind == "drain")
    {
        operations
            .cancel_procedure(CancelProcedureRequest { id: drain.id, reason: reason.clone() })
            .await
            .map_err(text)?;
    }
    operations
        .cordon_node(CordonNodeRequest { node_id, cluster_id: 0, cordoned: false, reason })
        .await
        .map_err(text)
}
