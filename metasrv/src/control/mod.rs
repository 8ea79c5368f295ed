//! The loop that moves regions: one task of each leader, and the only owner of procedures, orders and the brake.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the loop: it looks, decides, and never waits for I/O |
//! | `fleet_health.rs` | how many nodes are silent, and what the brake says |
//! | `failover.rs` | regions of lost nodes go elsewhere |
//! | `operator_settings.rs` | what operators want of nodes and of failovers |
//! | `procedures/` | migrations and drains |
//! | `sharding.rs`, `sharding/` | regions of keyspaces are split, moved and merged by load |
//! | `commands.rs`, `commands/` | what an operator asks for, carried out |
//! | `history.rs` | how long what was told of decisions is kept |
//! | `explain.rs` | where a region is, and why |
//! | `assessment.rs`, `causes.rs` | whether every region has a writer, and why not |
//! | `presence.rs` | what the history and the log say of datanodes that are lost, and return |
//! | `fencing.rs` | whether writes go on past leases |
//! | `dropped.rs` | the storage refuses the last writer of a region that was dropped |
//! | `take_overs.rs` | follows splits and merges to their end, and undoes those that cannot finish |
//! | `recovery.rs`, `recovery/` | compares restored routes with the storages |
//! | `storage_calls.rs` | lists and fences the regions of a storage |
//! | `lane.rs` | datanodes whose datagrams have stopped are asked on their streams |
//! | `ports.rs` | whose process has ended or hangs, by its port |
//!
//! Whatever takes time (a transaction, an instruction and its reply) runs on a task beside the loop and ends with a value that
//! the loop takes up. So a slow store makes nobody silent, and nothing is decided from what is half known: what is under way
//! is marked before it begins, and is nobody else's until it ends.

mod assessment;
mod causes;
pub mod commands;
mod dropped;
mod explain;
pub mod failover;
mod fencing;
mod fleet_health;
pub mod history;
mod lane;
pub mod operator_settings;
mod ports;
mod presence;
pub mod procedures;
mod recovery;
mod sharding;
mod storage_calls;
mod take_overs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::failover_brake::{FailoverBrake, Limits};
use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::placement::SchedulingState;
use metasrv_core::time::BootTime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub use explain::health_name;

use crate::leader::{Command, Leader, NodeScheduling, PendingWork, Prepared, Started};
use crate::mailbox::HeartbeatMailbox;
use crate::peer::Peers;
use failover::Failover;
use fleet_health::FleetHealth;
use history::Timeline;
use operator_settings::OperatorSettings;
use procedures::Procedures;
use sharding::Sharding;

/// Time between two turns of the loop when nothing happens. Whoever knows of something wakes it; only silence is found by looking.
const TURN: Duration = Duration::from_millis(100);

/// What ran beside the loop has ended.
#[derive(Debug)]
pub enum Done {
    /// A batch of failovers.
    Failover(failover::Done),
    /// A step of a procedure.
    Procedure(procedures::Done),
    /// A change of what operators want.
    Order(operator_settings::Done),
    /// The port of a datanode was asked.
    Port(ports::Done),
    /// Loads were looked at.
    Sharding(Box<sharding::Done>),
    /// A round of the recovery, with the time until the next one.
    Recovery(Option<Duration>),
    /// The removal of finished take-overs from their routes.
    TakeOversCleared,
    /// Work on the history.
    Timeline,
    /// Nothing has to be taken up.
    Nothing,
}

/// What the loop owns.
pub struct Control {
    pub(super) leader: Arc<Leader>,
    pub(super) mailbox: Arc<HeartbeatMailbox>,
    pub(super) brake: FailoverBrake,
    pub(super) orders: OperatorSettings,
    pub(super) procedures: Procedures,
    pub(super) failover: Failover,
    pub(super) fleet: FleetHealth,
    pub(super) timeline: Timeline,
    pub(super) sharding: Sharding,
    pub(super) ports: ports::Asked,
    pub(super) lane: lane::Watched,
    pub(super) assessed: assessment::Last,
    pub(super) recovery: recovery::Recovery,
    pub(super) take_overs: take_overs::TakeOvers,
    pub(super) peers: Peers,
    /// What runs beside the loop.
    pub(super) work: JoinSet<Done>,
}

/// Begins to lead, and to look after regions. The tasks belong to the caller; they end with the leader.
pub fn lead(prepared: Prepared, read_back: BootTime) -> (Arc<Leader>, JoinSet<()>) {
    let Started { leader, mut tasks, mailbox, peers, agenda, commands, sharding_round } =
        prepared.lead(read_back);
    let sharding = Sharding::new(sharding_round, leader.clock().now());
    tasks.spawn(run(Arc::clone(&leader), (mailbox, peers), (agenda, sharding), commands));
    (leader, tasks)
}

/// Runs until the leader ends.
async fn run(
    leader: Arc<Leader>,
    ways: (Arc<HeartbeatMailbox>, Peers),
    begin: (PendingWork, Sharding),
    mut commands: mpsc::Receiver<Command>,
) {
    let handle = leader.control().clone();
    let ended = leader.ended();
    tokio::pin!(ended);
    let now = leader.clock().now();
    let _unmeasured = Unmeasured(Arc::clone(&leader));
    let mut control = Control::new(leader, ways, begin, now);
    let mut look_at = now;
    loop {
        let wait = look_at.since(control.leader.clock().now()).min(TURN);
        tokio::select! {
            biased;
            () = &mut ended => return,
            Some(done) = control.work.join_next() => match done {
                Ok(done) => control.done(done),
                // A task that panicked leaves what it was about undecided: the next leader decides anew.
                Err(error) => {
                    tracing::error!(%error, "a task of the control loop ended badly; this term ends");
                    control.leader.end();
                    return;
                }
            },
            Some(command) = commands.recv() => commands::handle(&mut control, command),
            () = handle.woken() => {}
            () = tokio::time::sleep(wait) => {}
        }
        look_at = control.turn();
    }
}

/// However the loop ends, what it measured is not so any more.
struct Unmeasured(Arc<Leader>);

impl Drop for Unmeasured {
    fn drop(&mut self) {
        self.0.measure_nothing();
        self.0.metrics().lane_nodes.set(0);
    }
}

impl Control {
    fn new(
        leader: Arc<Leader>,
        (mailbox, peers): (Arc<HeartbeatMailbox>, Peers),
        (agenda, sharding): (PendingWork, Sharding),
        now: BootTime,
    ) -> Control {
        let orders = OperatorSettings::load(
            agenda.node_orders,
            agenda.failover_order,
            now,
            crate::clock::wall_clock_ms(),
        );
        let procedures = Procedures::load(agenda.procedures, &leader, agenda.since);
        Control {
            leader,
            mailbox,
            brake: FailoverBrake::new(Limits::default()),
            orders,
            procedures,
            failover: Failover::default(),
            fleet: FleetHealth::default(),
            timeline: Timeline::new(now),
            sharding,
            ports: ports::Asked::default(),
            lane: lane::Watched::default(),
            assessed: assessment::Last::default(),
            recovery: recovery::Recovery::default(),
            take_overs: take_overs::TakeOvers::default(),
            peers,
            work: JoinSet::new(),
        }
    }

    /// Looks at everything once. Says when to look again, if nothing happens before.
    fn turn(&mut self) -> BootTime {
        let now = self.leader.clock().now();
        // Its lease is over, and the election has not said so yet. What is begun now fails as soon as it begins, and would be
        // begun again at once: the loop would do nothing else, without a pause.
        if !holds(Rule::LoopNeedsLease, self.leader.leadership().holds_lease(now)) {
            return now + TURN;
        }
        if let Some(stall) = self.leader.nodes().listened(now) {
            self.brake.stalled(stall);
        }
        operator_settings::turn(self, now);
        fencing::turn(self);
        let lane_due = lane::turn(self, now);
        ports::turn(self, now);
        fleet_health::turn(self, now);
        recovery::turn(self, now);
        take_overs::turn(self, now);
        failover::turn(self, now);
        let look_at = procedures::turn(self, now);
        sharding::turn(self, now);
        history::turn(self, now);
        look_at.min(lane_due)
    }

    /// What the loop knows of a node that others list, and that placement counts.
    fn scheduling(&self, node: &NodeKey, now: BootTime) -> NodeScheduling {
        NodeScheduling {
            state: match (self.procedures.drains(node), self.orders.cordoned(node)) {
                (true, _) => SchedulingState::Draining,
                (false, true) => SchedulingState::Cordoned,
                (false, false) => SchedulingState::Schedulable,
            },
            restarting_until: self.orders.restarts_until(node, now),
            incoming: self.failover.incoming(node).saturating_add(self.procedures.incoming(node)),
            outgoing: self.procedures.outgoing(node),
        }
    }

    /// The same of all datanodes.
    fn scheduling_of_all(&self, now: BootTime) -> BTreeMap<NodeKey, NodeScheduling> {
        let datanodes = self.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode);
        datanodes.map(|entry| (*entry.key(), self.scheduling(entry.key(), now))).collect()
    }

    fn done(&mut self, done: Done) {
        match done {
            Done::Failover(done) => failover::done(self, done),
            Done::Procedure(done) => procedures::done(self, done),
            Done::Order(done) => operator_settings::done(self, done),
            Done::Port(done) => ports::done(self, done),
            Done::Sharding(done) => sharding::done(self, *done),
            Done::Recovery(next) => recovery::done(self, next),
            Done::TakeOversCleared => self.take_overs.cleared(),
            Done::Timeline => history::done(self),
            Done::Nothing => {}
        }
    }
}
