//! The faults that a run injects, and the timed actions that begin and end each one. `sim/README.md`
//! describes them.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::etcd::MEMBERS;

macro_rules! faults {
    ($($name:ident = $says:literal,)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Fault {
            $(#[doc = $says] $name,)*
        }

        impl Fault {
            /// Every kind of fault.
            pub const ALL: &'static [Fault] = &[$(Fault::$name),*];

            /// Returns the fault's name in the simulation's output.
            pub fn name(self) -> &'static str {
                match self {
                    $(Fault::$name => $says,)*
                }
            }
        }
    };
}

faults! {
    LeaderKilled = "leader-killed",
    LeaderStopped = "leader-stopped",
    LeaderDark = "leader-dark",
    LeaderShutDown = "leader-shut-down",
    LeaderLoopBlocked = "leader-loop-blocked",
    LeaderHoldsHeartbeats = "leader-holds-heartbeats",
    LeaderCutFromEtcd = "leader-cut-from-etcd",
    LeaderCutFromNodes = "leader-cut-from-nodes",
    LeaderCutFromReplicas = "leader-cut-from-replicas",
    LeaderDeaf = "leader-deaf",
    LeaderMute = "leader-mute",
    ReplicaKilled = "replica-killed",
    ReplicaStopped = "replica-stopped",
    ReplicaCutFromEtcd = "replica-cut-from-etcd",
    NodeKilled = "node-killed",
    NodeStopped = "node-stopped",
    NodeDark = "node-dark",
    NodeTwin = "node-twin",
    NodeCutOff = "node-cut-off",
    NodeDeaf = "node-deaf",
    NodeMute = "node-mute",
    NodeReset = "node-reset",
    NodeSlow = "node-slow",
    NodePortClosed = "node-port-closed",
    NodeStorageHangs = "node-storage-hangs",
    StorageHangs = "storage-hangs",
    LeaderAndNodeKilled = "leader-and-node-killed",
    EtcdLeaderChange = "etcd-leader-change",
    EtcdMemberAlone = "etcd-member-alone",
    EtcdNoQuorum = "etcd-no-quorum",
    EtcdLostAnswers = "etcd-lost-answers",
    EtcdSlow = "etcd-slow",
    EtcdFull = "etcd-full",
    EtcdCompacted = "etcd-compacted",
    EtcdOldBugs = "etcd-old-bugs",
}

/// One step that begins or ends a fault. Each `String` is the name of a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Kills the host's process.
    Kill(String),
    /// Asks a replica to shut down in an orderly way.
    ShutDown(String),
    /// Starts a process on the host, unless it has one or has no power.
    Start(String),
    /// Pauses the host's process, as SIGSTOP does.
    Stop(String),
    /// Resumes a paused process.
    GoOn(String),
    /// Cuts a machine's power and network at once. Its peers are not notified.
    Darken(String),
    /// Restores a machine's power and network, and starts its process.
    Lighten(String),
    /// Blocks all traffic from the first host to the second.
    Cut(String, String),
    /// Ends a cut or delay of the traffic from the first host to the second.
    Mend(String, String),
    /// Resets all connections between two hosts.
    Reset(String, String),
    /// Adds a delay to the traffic from the first host to the second.
    Slow(String, String, Duration),
    /// Makes a host refuse new connections (`true`), or accept them again.
    ClosePorts(String, bool),
    /// Makes a host's storage requests hang (`true`), or complete again.
    HangStorage(String, bool),
    /// Blocks a replica's election task for the given time.
    BlockLoop(String, Duration),
    /// Keeps a replica from answering heartbeats for the given time.
    HoldHeartbeats(String, Duration),
    /// Lets a replica fall further and further behind its heartbeats, for the given time.
    DelayHeartbeats(String, Duration),
    /// Makes etcd elect a new leader of its own, which takes the given time.
    ChangeEtcdLeader(Duration),
    /// Cuts the etcd member with this index off from the others (`true`), or reconnects it.
    Isolate(usize, bool),
    /// Sets how many etcd writes in a thousand get no response. As many again get an error. All are applied.
    LoseAnswers(u32),
    /// Sets the longest duration of an etcd write, in milliseconds.
    SlowWrites(u64),
    /// Makes etcd run out of space (`true`), or have space again.
    Full(bool),
    /// Compacts etcd's history up to the current revision.
    Compact,
    /// Turns the two bugs of old etcd releases on (`true`) or off.
    OldBugs(bool),
}

/// One occurrence of a fault, with its randomly chosen targets and duration.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The kind of fault.
    pub fault: Fault,
    /// The actions, each with its delay from the start of the fault.
    pub steps: Vec<(Duration, Action)>,
    /// Duration of the fault.
    pub lasts: Duration,
    /// The hosts that count as disturbed. I12 allows a failover from a datanode in this list.
    pub about: Vec<String>,
}

/// The names of the hosts that a fault can affect.
pub struct Cast<'a> {
    /// The replica that leads, according to etcd.
    pub leader: &'a str,
    /// All replicas.
    pub replicas: &'a [String],
    /// All datanodes.
    pub nodes: &'a [String],
}

struct Draft {
    steps: Vec<(Duration, Action)>,
    about: Vec<String>,
    lasts: Duration,
}

impl Draft {
    fn begin(&mut self, action: Action) {
        self.steps.push((Duration::ZERO, action));
    }

    fn end(&mut self, action: Action) {
        self.steps.push((self.lasts, action));
    }

    fn kill(&mut self, host: &str) {
        self.begin(Action::Kill(host.to_owned()));
        self.end(Action::Start(host.to_owned()));
        self.about.push(host.to_owned());
    }

    /// Delays the messages between the datanode and every replica, in one direction.
    fn delay(&mut self, node: &str, replicas: &[String], random: &mut StdRng) {
        let by = Duration::from_millis(random.random_range(50..2_000));
        let hears_late = random.random_bool(0.5);
        for replica in replicas {
            let mut way = (node.to_owned(), replica.clone());
            if hears_late {
                way = (way.1, way.0);
            }
            self.begin(Action::Slow(way.0.clone(), way.1.clone(), by));
            self.end(Action::Mend(way.0, way.1));
        }
        self.about.push(node.to_owned());
    }

    fn stop(&mut self, host: &str) {
        self.begin(Action::Stop(host.to_owned()));
        self.end(Action::GoOn(host.to_owned()));
        self.about.push(host.to_owned());
    }

    fn darken(&mut self, host: &str) {
        self.begin(Action::Darken(host.to_owned()));
        self.end(Action::Lighten(host.to_owned()));
        self.about.push(host.to_owned());
    }

    fn cut(&mut self, from: &str, to: &str) {
        self.begin(Action::Cut(from.to_owned(), to.to_owned()));
        self.end(Action::Mend(from.to_owned(), to.to_owned()));
    }

    fn hang_storage(&mut self, host: &str) {
        self.begin(Action::HangStorage(host.to_owned(), true));
        self.end(Action::HangStorage(host.to_owned(), false));
    }

    /// Cuts the links between `host` and `others`: in both directions half of the time, and otherwise in one.
    fn part(&mut self, host: &str, others: &[String], random: &mut StdRng) {
        let way = random.random_range(0..4);
        for other in others.iter().filter(|other| *other != host) {
            if way != 1 {
                self.cut(host, other);
            }
            if way != 2 {
                self.cut(other, host);
            }
        }
        self.about.push(host.to_owned());
    }
}

/// Returns the name of the host that runs a second process with the id of the datanode on `host`.
pub fn twin_of(host: &str) -> String {
    format!("{host}b")
}

/// Returns the host names of etcd's members.
pub fn members() -> Vec<String> {
    (0..MEMBERS).map(|member| format!("e{member}")).collect()
}

fn draw_duration(fault: Fault, random: &mut StdRng) -> Duration {
    // The upper bounds of the duration: shorter than a keep-alive interval, about one lease, and longer than
    // any wait.
    let most = *[900, 6_000, 20_000].choose(random).unwrap_or(&6_000);
    // A datanode becomes impaired only after six seconds.
    let is_gray = matches!(fault, Fault::NodePortClosed | Fault::NodeStorageHangs | Fault::StorageHangs);
    let most = if is_gray { 25_000 } else { most };
    Duration::from_millis(random.random_range(50..most))
}

/// Chooses the targets and the duration of a fault at random, and returns its actions.
pub fn draw(fault: Fault, cast: &Cast<'_>, random: &mut StdRng) -> Plan {
    let lasts = draw_duration(fault, random);
    let mut draft = Draft { steps: Vec::new(), about: Vec::new(), lasts };
    let leader = cast.leader.to_owned();
    let replica = cast.replicas.choose(random).cloned().unwrap_or_else(|| leader.clone());
    let node = cast.nodes.choose(random).cloned().unwrap_or_default();
    // A twin that still reaches a cut-off leader would be a healthy target for the regions of the others.
    let nodes: Vec<String> = cast.nodes.iter().flat_map(|node| [node.clone(), twin_of(node)]).collect();
    let all: Vec<String> = cast.replicas.iter().chain(&nodes).cloned().chain(members()).collect();
    match fault {
        Fault::LeaderKilled => draft.kill(&leader),
        Fault::LeaderStopped => draft.stop(&leader),
        Fault::LeaderDark => draft.darken(&leader),
        Fault::LeaderShutDown => {
            draft.begin(Action::ShutDown(leader.clone()));
            draft.about.push(leader);
        }
        Fault::LeaderLoopBlocked => draft.begin(Action::BlockLoop(leader, lasts)),
        Fault::LeaderHoldsHeartbeats => draft.begin(Action::HoldHeartbeats(leader, lasts)),
        Fault::LeaderCutFromEtcd => draft.part(&leader, &members(), random),
        Fault::LeaderCutFromNodes => draft.part(&leader, &nodes, random),
        Fault::LeaderCutFromReplicas => draft.part(&leader, cast.replicas, random),
        Fault::LeaderDeaf => {
            all.iter().filter(|other| **other != leader).for_each(|other| draft.cut(other, &leader))
        }
        Fault::LeaderMute => {
            all.iter().filter(|other| **other != leader).for_each(|other| draft.cut(&leader, other))
        }
        Fault::ReplicaKilled => draft.kill(&replica),
        Fault::ReplicaStopped => draft.stop(&replica),
        Fault::ReplicaCutFromEtcd => draft.part(&replica, &members(), random),
        Fault::NodeKilled => draft.kill(&node),
        Fault::NodeStopped => draft.stop(&node),
        Fault::NodeDark => draft.darken(&node),
        Fault::NodeTwin => {
            let twin = twin_of(&node);
            draft.begin(Action::Start(twin.clone()));
            draft.end(Action::Kill(twin.clone()));
            draft.about.extend([node, twin]);
        }
        Fault::NodeCutOff => draft.part(&node, &all, random),
        Fault::NodeDeaf => {
            cast.replicas.iter().for_each(|other| draft.cut(other, &node));
            draft.about.push(node);
        }
        Fault::NodeMute => {
            cast.replicas.iter().for_each(|other| draft.cut(&node, other));
            draft.about.push(node);
        }
        Fault::NodeReset => {
            draft.begin(Action::Reset(node.clone(), leader));
            draft.about.push(node);
        }
        Fault::NodeSlow => draft.delay(&node, cast.replicas, random),
        Fault::NodePortClosed => {
            draft.begin(Action::ClosePorts(node.clone(), true));
            draft.end(Action::ClosePorts(node.clone(), false));
            draft.about.push(node);
        }
        Fault::NodeStorageHangs => {
            draft.hang_storage(&node);
            draft.about.push(node);
        }
        // No datanode counts as disturbed, so I12 fails the run if a region that is open fails over.
        Fault::StorageHangs => cast.nodes.iter().for_each(|node| draft.hang_storage(node)),
        Fault::LeaderAndNodeKilled => {
            draft.kill(&leader);
            draft.kill(&node);
        }
        Fault::EtcdLeaderChange => {
            draft.begin(Action::ChangeEtcdLeader(lasts.min(Duration::from_millis(2_500))));
        }
        Fault::EtcdMemberAlone => {
            let member = random.random_range(0..MEMBERS);
            draft.begin(Action::Isolate(member, true));
            draft.end(Action::Isolate(member, false));
        }
        Fault::EtcdNoQuorum => {
            for member in 0..MEMBERS - 1 {
                draft.begin(Action::Isolate(member, true));
                draft.end(Action::Isolate(member, false));
            }
        }
        Fault::EtcdLostAnswers => {
            draft.begin(Action::LoseAnswers(random.random_range(20..300)));
            draft.end(Action::LoseAnswers(0));
        }
        Fault::EtcdSlow => {
            draft.begin(Action::SlowWrites(random.random_range(50..1_500)));
            draft.end(Action::SlowWrites(2));
        }
        Fault::EtcdFull => {
            draft.begin(Action::Full(true));
            draft.end(Action::Full(false));
        }
        Fault::EtcdCompacted => draft.begin(Action::Compact),
        Fault::EtcdOldBugs => {
            // The bugs matter to a leader that has lost its election key without noticing.
            draft.stop(cast.leader);
            draft.begin(Action::OldBugs(true));
            draft.steps.push((lasts + Duration::from_secs(2), Action::OldBugs(false)));
        }
    }
    Plan { fault, steps: draft.steps, lasts, about: draft.about }
}
