//! Turns an election winner into the leader: begins a term with a fenced write, then loads the cluster state.
//!
//! The term begins first, so that no other replica can change the state being loaded. The state comes from
//! the mirror that this replica kept as a standby. If the mirror does not see the term's first transaction in
//! time, the state is listed from the store instead.

mod begin;
mod candidate;
mod doubt;
mod load;
mod unreadable_records;

use std::sync::Arc;

use metasrv_base::peer::PeerConnector;
use metasrv_core::id::{Fence, NodeId, NodeKey, Term};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::procedure::instruction::RegionWriter;
use metasrv_core::stamp::Stamp;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::ProcedureRecord;
use metasrv_store::schema::procedure_record::StoredProcedure;
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::store::fenced::FencedStore;
use metasrv_store::store::write_behind::WriteBehind;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::channels::{LeaderRequest, LoopHandle};
use crate::leader::{Inheritance, Leader};
use crate::mailbox::HeartbeatMailbox;
use crate::term::{Leadership, OldLeasesExpiredAt, TermHandles, TermWriter};
use begin::TermStart;
use load::load;

pub use begin::{TakeoverSnapshot, term_numbers};
pub use candidate::{BalanceTiming, Candidate, TakeoverError};
pub use load::{LoadedState, PendingWork, build_state};

/// Capacity of the registrar's request queue. If the queue is full, a datanode's next heartbeat repeats the
/// request.
const REGISTRAR_QUEUE_CAPACITY: usize = 4096;

/// A term that has begun, with the loaded cluster state. [`PreparedTerm::lead`] turns it into a leader.
pub struct PreparedTerm {
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    fenced: FencedStore,
    begun: TermStart,
    state: LoadedState,
}

/// Begins a term and loads the cluster state. Call once per election win, after the election key was read
/// back. `snapshot` may hold data that was read along with that key.
///
/// # Errors
/// After any [`TakeoverError`], the caller must not lead and must release the fence.
pub async fn take_over(
    candidate: Candidate,
    fence: Fence,
    lease: Arc<LeadershipLease>,
    snapshot: Option<TakeoverSnapshot>,
) -> Result<PreparedTerm, TakeoverError> {
    let fenced = FencedStore::new(
        Arc::clone(&candidate.store),
        fence.clone(),
        Arc::clone(&lease),
        Arc::clone(&candidate.clock),
    );
    let mut begun = begin::begin(&candidate, &fence, &fenced, snapshot).await?;
    let fenced =
        fenced.with_last_change(candidate.keys.last_change(), record::encode(&begun.doubt.last_change));
    let inheritance = load(&candidate, &fence, begun.revision, begun.prefetched.take()).await?;
    Ok(PreparedTerm { candidate, fence, lease, fenced, begun, state: inheritance })
}

/// A newly started leader, with the inputs of its control loop.
pub struct StartedLeader {
    /// The leader of the new term.
    pub leader: Arc<Leader>,
    /// The leader's background tasks, which end with the term.
    pub tasks: JoinSet<()>,
    /// The mailbox for sending instructions to nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The connector for probing datanode ports.
    pub peers: PeerConnector,
    /// Procedures and operator settings inherited from earlier terms.
    pub pending_work: PendingWork,
    /// Receives the leader's requests to its control loop.
    pub requests: mpsc::Receiver<LeaderRequest>,
    /// The durations of automatic balancing and sharding.
    pub balance_timing: BalanceTiming,
}

impl PreparedTerm {
    /// Returns the term that has begun.
    pub fn term(&self) -> Term {
        Term(self.begun.own.record.term)
    }

    /// Starts leading. The wait for the leases of earlier terms counts from `read_back`, the time at which
    /// the election key was read back. The caller must start the control loop.
    pub fn lead(self, read_back: BootTime) -> StartedLeader {
        let PreparedTerm {
            candidate,
            fence,
            lease,
            fenced,
            begun:
                TermStart {
                    own, installation, balances_by_default, wait, doubt, follows_raise, predecessor, ..
                },
            state: LoadedState { sequence, nodes, region_index, lease_revisions, pending_work: mut agenda },
        } = self;
        (agenda.since, agenda.balances_by_default) = (candidate.clock.now(), balances_by_default);
        candidate.metrics.takeover_duration.observe(agenda.since.since(read_back).as_secs_f64());
        let mut tasks = JoinSet::new();
        // The iterator is lazy: the write-behind task builds the lease keys, so the takeover does not wait
        // for that.
        let keys = candidate.keys.clone();
        let (write_behind, writing) = WriteBehind::new(
            fenced.clone(),
            lease_revisions.into_iter().map(move |(node, revision)| (keys.lease(&node), revision)),
            Arc::clone(&candidate.metrics),
            Arc::clone(&candidate.clock),
        );
        let (registrar, requests) = mpsc::channel(REGISTRAR_QUEUE_CAPACITY);
        let term = Term(own.record.term);
        candidate.metrics.leader.set(1);
        candidate.metrics.term.set(i64::try_from(term.0).unwrap_or(i64::MAX));
        let (control, requests_to_loop) = LoopHandle::new();
        let (heard, stamp) =
            (doubt.stamp, Stamp { term, began_at_ms: own.record.began_at_ms, ..Stamp::default() });
        let hold = doubt.into_hold(&stamp, (&nodes, &agenda.fencing), &candidate.timing, read_back);
        let old_leases = (OldLeasesExpiredAt::new(read_back, wait), hold);
        let leadership = Arc::new(Leadership::new(
            (term, installation),
            candidate.timing,
            fence,
            lease,
            old_leases,
            predecessor,
        ));
        let (clock, metrics) = (candidate.clock, candidate.metrics);
        let writer = Arc::new(TermWriter::new(
            Arc::clone(&leadership),
            (candidate.keys, fenced, write_behind),
            (control.clone(), registrar.clone()),
            own,
            follows_raise,
            Arc::clone(&clock),
            Arc::clone(&metrics),
        ));
        let stored = Inheritance {
            nodes,
            region_index,
            fencing: std::mem::take(&mut agenda.fencing),
            placements: std::mem::take(&mut agenda.placements),
            counter: sequence,
            unnamed_storage: candidate.unnamed_storage,
            keyspaces: std::mem::take(&mut agenda.keyspaces),
            unreadable_records: std::mem::take(&mut agenda.unreadable_records),
        };
        let leader = Arc::new(Leader::new(
            TermHandles { leadership, writer, clock, metrics, control, registrar },
            stored,
            candidate.adaptive_lease,
        ));
        heard.iter().for_each(|stamp| leader.leases().judge_stamp("this replica", stamp));
        // This must precede the first grant, so that leases which an earlier term was revoking are not
        // renewed.
        apply_inherited_procedures(&agenda.procedures, &leader);
        leader.registrar().finish_decommissions(&agenda.node_settings);
        leader.quarantine().inherit_quarantine();
        for node in leader.nodes().iter() {
            leader.writer().sidecar_names().insert(node.key(), node.sidecar_name());
        }
        leader.metrics().heartbeat_interval.set(leader.nodes().heartbeat_interval().as_secs_f64());
        let regions = set_pace(&leader);
        leader.metrics().regions.set(i64::try_from(regions).unwrap_or(i64::MAX));
        tracing::info!(
            %term, nodes = leader.nodes().len(), regions, settled_in = %wait,
            "leading; renewing leases now, and moving regions once the leases of earlier terms have \
             expired"
        );
        tasks.spawn(writing);
        let [recording, registering, holding] = [(); 3].map(|()| Arc::clone(&leader));
        let mailbox = Arc::clone(&candidate.mailbox);
        tasks.spawn(async move { recording.writer().record_lease_lengths().await });
        tasks.spawn(async move { registering.registrar().run(requests).await });
        tasks.spawn(async move { holding.leases().run_hold(&mailbox).await });
        let [settling, publishing, finishing, reviewing] = [(); 4].map(|()| Arc::clone(&leader));
        tasks.spawn(async move { reviewing.fencing().run().await });
        tasks.spawn(async move { finishing.keyspaces().clean_up_keyspaces().await });
        let (watching, mailbox) = (Arc::clone(&leader), Arc::clone(&candidate.mailbox));
        tasks.spawn(async move { watching.keyspaces().watch_drops(watching.opener(), &mailbox).await });
        tasks.spawn(async move { settling.settle_earlier_terms(read_back).await });
        tasks.spawn(async move { publishing.writer().publish_term(candidate.record).await });
        StartedLeader {
            leader,
            tasks,
            mailbox: candidate.mailbox,
            peers: candidate.peers,
            pending_work: agenda,
            requests: requests_to_loop,
            balance_timing: candidate.balance_timing,
        }
    }
}

/// Sets the length of leases and the pace of UDP renewals before the first datanode connects. Returns the number of regions.
fn set_pace(leader: &Leader) -> usize {
    let (mut datanodes, mut holders, mut regions) = (0, 0, 0);
    for entry in leader.nodes().datanodes() {
        datanodes += 1;
        holders += usize::from(!entry.regions.is_empty());
        regions += entry.regions.len();
    }
    leader.pacing().inherit_lease(datanodes);
    leader.pacing().set_fleet_size(datanodes, holders);
    regions
}

/// Applies inherited procedures to the node table before the first grant of a term. Leases that an earlier
/// term was revoking are withheld, and regions that it opened on migration targets stay open.
///
/// Also starts watching the migrating regions. A node can report before the control loop first runs, and does
/// not report again for a full heartbeat interval.
fn apply_inherited_procedures(inherited: &[Versioned<ProcedureRecord>], leader: &Leader) {
    for held in inherited {
        let stored = match StoredProcedure::from_record(&held.value) {
            Ok(StoredProcedure::Migration(stored)) => stored,
            // A datanode requests a drain when it shuts down gracefully. Its silence must not count towards
            // the failover brake.
            Ok(StoredProcedure::Drain(stored)) if stored.leaving_nonce != 0 => {
                let node = NodeKey::datanode(stored.cluster, stored.drain.node);
                leader.registrar().announce_leave(&node, stored.leaving_nonce);
                continue;
            }
            Ok(StoredProcedure::Drain(_)) | Err(_) => continue,
        };
        let migration = &stored.migration;
        let key = |node: NodeId| NodeKey::datanode(stored.cluster, node);
        for node in [migration.from, migration.to] {
            leader.nodes().watch_region(&key(node), migration.region);
        }
        if let Some(RegionWriter { node, epoch }) = migration.withholds() {
            let region = migration.region;
            leader.leases().withhold_if(&key(node), region, |it| it.regions.is_routed(region, epoch));
        }
        for node in [migration.from, migration.to].into_iter().filter(|node| migration.keeps_open(*node)) {
            leader.nodes().keep_open(&key(node), migration.region, true);
        }
    }
}
