//! One round: injects a fault, heals it, waits for the recovery, and measures the cost.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::TransferLeadershipRequest;
use metasrv_tests::cluster::Leadership;
use metasrv_tests::machine::Processors;
use metasrv_tests::process::Process;
use metasrv_tests::wait::{PATIENCE, now, reach};
use metasrv_tests::workload::moved;
use metasrv_tests::workload::nodes::look;

use super::Fault;
use super::trial::{INTERVAL, Trial};
use crate::REASON;
use crate::order::Kind as _;
use crate::world::MEMBERS;
use crate::world::gateway::Gateway;
use crate::world::outage::{Outage, Target};

/// Log message of a deposed leader whose write the fence refused.
pub const REFUSED: &str = "fenced write refused";

/// Polling interval of the waits whose duration is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Pause before a fault, so that a round does not measure the recovery from the previous one.
const QUIET: Duration = Duration::from_secs(2);

/// Time for which heartbeats are observed with a full etcd, before the leader is killed.
const FULL: Duration = Duration::from_secs(6);

/// Bytes of one write that fills etcd; below its limit for a request.
const FILLING: usize = 1 << 20;

/// Writes after which etcd must be full, whatever its quota here.
const MAX_FILLINGS: usize = 500;

/// Percent of the processor time that may be stolen in a calm round.
const CALM: u64 = 10;

/// The measurements of a round.
#[derive(Clone, PartialEq, Debug)]
pub struct Measured {
    /// The fault.
    pub fault: Fault,
    /// The longest time between two accepted heartbeats of any node. Where a replica was ended: until every node was answered by
    /// the next leader.
    pub gap: Duration,
    /// The same from then on, while that replica starts again. Absent: none was ended.
    pub returning: Option<Duration>,
    /// From the fault to the first accepted heartbeat of a higher term. Absent: there was none.
    pub serving: Option<Duration>,
    /// From the last accepted heartbeat of the old term to the first of the next one.
    pub leaderless: Option<Duration>,
    /// From the first write that etcd took again until every region was leased.
    pub leased_again: Option<Duration>,
    /// Regions that turned read-only at some instant.
    pub read_only: usize,
    /// Regions that are on another node than before, or gone.
    pub moved: usize,
    /// Terms that began.
    pub leader_changes: usize,
    /// Percent of the processor time wanted after the fault that the host gave to other guests.
    pub stolen: u64,
    /// The old leader's log says that a write of it was refused.
    pub refused: bool,
}

impl Measured {
    /// Returns whether the host stole little enough processor time for the round's times to count.
    pub fn is_calm(&self) -> bool {
        self.stolen <= CALM || !self.fault.is_fine()
    }
}

/// Runs a round. The world has recovered before and after it.
pub(super) async fn run(trial: &mut Trial, fault: Fault, round: usize) -> Result<Measured, String> {
    if fault.deposes_the_living() {
        restart_replicas(trial).await?;
    }
    let leader = trial.settle().await?;
    // Listing all routes loads the processors, so it precedes the pause.
    let before = trial.routes().await?;
    tokio::time::sleep(QUIET).await;
    let log_before = log_of(trial, leader).len();
    let etcd_leader = trial.etcd_leader().await?;
    if fault == Fault::EtcdNospace {
        fill(trial).await?;
    }
    look(&trial.ledger).begin_round(fault.deposes_the_living());
    if fault == Fault::EtcdNospace {
        // A part of the round: heartbeats go on.
        tokio::time::sleep(FULL).await;
        let gap = look(&trial.ledger).longest_gap(now());
        println!("etcd is full for {FULL:?}: the longest gap between accepted heartbeats is {gap:.2?}");
    }
    let processors = Processors::now();
    if matches!(fault, Fault::LeaderTerm | Fault::LeaderTransfer) {
        trial.witnesses.look_closely();
    }
    let (began, outages) = (now(), outages(fault, round, leader.replica, etcd_leader));
    let leased_again = inject(trial, fault, &outages, leader, etcd_leader).await?;
    if fault.replaces_the_leader() {
        let what = format!("a heartbeat of a term above {} after {}", leader.term, fault.name());
        reach(&what, async || {
            look(&trial.ledger).term_after(leader.term).map(|_| ()).ok_or_else(|| "there is none".to_owned())
        })
        .await?;
        trial.witnesses.rest();
        // Let every node reconnect before the next steps load the processors.
        tokio::time::sleep(INTERVAL * 2).await;
    }
    let stolen = Processors::now().stolen_since(processors);
    // Healing may take longer than the hold, as with a quorum that is lost.
    let before_return = restore(trial, fault, &outages).await?;
    trial.settle().await?;
    // A gap that is open ends with the next beat.
    tokio::time::sleep(INTERVAL).await;
    let after = trial.routes().await?;
    let ledger = look(&trial.ledger);
    let gap = ledger.longest_gap(now());
    let next = ledger.term_after(leader.term);
    let ended = ledger.term(leader.term);
    Ok(Measured {
        fault,
        gap: before_return.unwrap_or(gap),
        returning: before_return.map(|_| gap),
        serving: next.map(|(_, seen)| seen.first.since(began)),
        leaderless: next.zip(ended).map(|((_, next), ended)| next.first.since(ended.last)),
        leased_again,
        read_only: ledger.read_only(),
        moved: moved(&before, &after, |_| false),
        leader_changes: ledger.terms_after(leader.term),
        stolen,
        refused: log_of(trial, leader).get(log_before..).is_some_and(|log| log.contains(REFUSED)),
    })
}

/// Restarts every replica, the leader last. A standby doubles its timeout for a silent leader after each deposition within a
/// minute of the previous one. The restart resets that timeout, and is faster than waiting for the minute to pass.
async fn restart_replicas(trial: &mut Trial) -> Result<(), String> {
    let leader = trial.settle().await?;
    let followers = (0..trial.replicas.len()).filter(|replica| *replica != leader.replica);
    for replica in followers.chain([leader.replica]).collect::<Vec<_>>() {
        trial.bounce(Target::Replica(replica), Outage::Terminate).await?;
        trial.settle().await?;
    }
    Ok(())
}

/// Returns the outages that a fault consists of.
fn outages(fault: Fault, round: usize, leader: usize, etcd_leader: usize) -> Vec<(Target, Outage)> {
    let etcd_follower = Target::Etcd((etcd_leader + 1 + round % (MEMBERS - 1)) % MEMBERS);
    let (leader, etcd_leader) = (Target::Replica(leader), Target::Etcd(etcd_leader));
    match fault {
        Fault::LeaderKill | Fault::EtcdNospace => vec![(leader, Outage::Kill)],
        Fault::LeaderTerm => vec![(leader, Outage::Terminate)],
        Fault::LeaderTransfer | Fault::LeaderConnections | Fault::LeaderBlocked => Vec::new(),
        Fault::LeaderHang => vec![(leader, Outage::Pause)],
        Fault::LeaderBlackhole => vec![(leader, Outage::Cut)],
        Fault::LeaderBlackholeIn => vec![(leader, Outage::CutIn)],
        Fault::LeaderBlackholeOut => vec![(leader, Outage::CutOut)],
        Fault::EtcdLeaderKill => vec![(etcd_leader, Outage::Kill)],
        Fault::EtcdMemberBlackhole => vec![(etcd_follower, Outage::Cut)],
        Fault::EtcdLeaderBlackhole => vec![(etcd_leader, Outage::Cut)],
        Fault::EtcdAndLeaderKill => vec![(etcd_leader, Outage::Kill), (leader, Outage::Kill)],
        Fault::EtcdQuorumLoss => vec![(etcd_leader, Outage::Pause), (etcd_follower, Outage::Pause)],
    }
}

/// Returns whether a fault ends the leader's process. Such a fault is healed only after the next leader has taken over.
fn ends_the_leader(outages: &[(Target, Outage)]) -> bool {
    outages.iter().any(|outage| matches!(outage, (Target::Replica(_), Outage::Kill | Outage::Terminate)))
}

/// Injects a fault, and heals it after its hold unless it ends the leader. Returns [`Measured::leased_again`].
async fn inject(
    trial: &mut Trial,
    fault: Fault,
    outages: &[(Target, Outage)],
    leader: Leadership,
    etcd_leader: usize,
) -> Result<Option<Duration>, String> {
    outages.iter().try_for_each(|&(target, outage)| trial.fail(target, outage))?;
    let replica = &trial.replicas[leader.replica];
    match fault {
        Fault::LeaderTransfer => {
            let request = TransferLeadershipRequest { reason: REASON.to_owned(), ..Default::default() };
            let transferred = replica.admin().transfer_leadership(request).await;
            transferred.map_err(|status| format!("the leader does not hand over: {status}"))?;
        }
        Fault::LeaderConnections => {
            trial.reset_connections(leader.replica)?;
            tokio::time::sleep(INTERVAL * 2).await;
        }
        _ if ends_the_leader(outages) => {}
        _ => {
            if fault == Fault::LeaderBlocked {
                replica.suffer("block-loop", fault.hold()).await;
            }
            tokio::time::sleep(fault.hold()).await;
            for &(target, outage) in outages {
                trial.heal(target, outage).await?;
            }
        }
    }
    match fault {
        Fault::EtcdQuorumLoss => leased_after_return(trial, leader.term, etcd_leader).await.map(Some),
        _ => Ok(None),
    }
}

/// From the first write that etcd takes until every region is leased under a higher term.
async fn leased_after_return(trial: &Trial, term: u64, member: usize) -> Result<Duration, String> {
    let addr = trial.etcd.addr(member);
    reach("etcd takes a write", async || Gateway(&addr).writes().await).await?;
    let returned = now();
    // Looked at more finely than by `reach`: this is what is measured.
    loop {
        if trial.is_leased(term + 1) {
            return Ok(now().since(returned));
        }
        if now().since(returned) > PATIENCE {
            return Err("not every region was leased again after etcd's return".to_owned());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Heals a fault that ended the leader, and returns the longest gap until the replica restarts. Later gaps are counted separately,
/// because the starting process takes processor time from datanodes that would have their own machines.
async fn restore(
    trial: &mut Trial,
    fault: Fault,
    outages: &[(Target, Outage)],
) -> Result<Option<Duration>, String> {
    let mut gap = None;
    if fault == Fault::EtcdNospace {
        trial.leased().await?;
        make_room(trial).await?;
    }
    for &(target, outage) in outages.iter().filter(|_| ends_the_leader(outages)) {
        if matches!(target, Target::Replica(_)) {
            trial.leased().await?;
            gap = Some(look(&trial.ledger).take_longest_gap(now()));
        }
        trial.heal(target, outage).await?;
    }
    Ok(gap)
}

/// Fills etcd until its alarm is raised.
async fn fill(trial: &Trial) -> Result<(), String> {
    let addr = trial.etcd.addr(0);
    let mut refusal = None;
    for _ in 0..MAX_FILLINGS {
        if let Err(why) = Gateway(&addr).fill(FILLING).await {
            refusal = Some(why);
            break;
        }
    }
    let refusal = refusal.ok_or("etcd does not get full")?;
    reach("etcd raises its alarm", async || {
        let alarms = Gateway(&addr).alarms().await?;
        if alarms.iter().any(|alarm| alarm["alarm"] == "NOSPACE") { Ok(()) } else { Err(refusal.clone()) }
    })
    .await
}

/// Makes room in a full etcd, as its operator does.
async fn make_room(trial: &Trial) -> Result<(), String> {
    let addr = trial.etcd.addr(0);
    reach("etcd is compacted", async || Gateway(&addr).compact().await).await?;
    for member in 0..trial.etcd.members() {
        Gateway(&trial.etcd.addr(member)).defragment().await?;
    }
    Gateway(&addr).disarm().await
}

/// What a replica has logged. Its log is one file over all of its processes.
fn log_of(trial: &Trial, leader: Leadership) -> String {
    trial.process(Target::Replica(leader.replica)).map(Process::log).unwrap_or_default()
}

/// Rounds by their fault.
pub type Rounds = BTreeMap<Fault, Vec<Measured>>;
