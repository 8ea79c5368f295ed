//! Describes the faults of datanodes, and merges equal faults of several datanodes into one cause.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::{wall_clock_after, wall_clock_before};
use metasrv_base::fault_table::Situation;
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::health_verdict::CauseCode;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_leader::{Node, ProbeState, node_arguments};
use metasrv_proto::admin::Cause;

use super::wording::name_nodes;

/// Maximum number of ids in a cause's `node_ids`, which then takes at most 10 KB.
const MAX_NODE_IDS: usize = 1_000;

/// The way in which a datanode stopped sending heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// New processes of the datanode exit before their first heartbeat.
    CannotStart,
    ShutDown,
    Exited,
    PortRefuses,
    PortSilent,
    Silent,
}

impl Absence {
    /// Classifies a datanode that sends no heartbeats.
    pub fn of_node(node: &Node) -> Absence {
        match node.liveness.port() {
            _ if node.has_left() => Absence::ShutDown,
            _ if node.is_dead() => Absence::Exited,
            ProbeState::Refusing(_) => Absence::PortRefuses,
            ProbeState::Unresponsive(_) => Absence::PortSilent,
            _ => Absence::Silent,
        }
    }
}

/// A fault's kind. Datanodes of one cluster with equal kinds share a cause.
#[derive(Clone, PartialEq, Eq)]
pub enum FaultKind {
    /// The datanode is away for an announced restart. `can_move` means that its regions could fail over instead.
    Restarting {
        actor: String,
        by: String,
        can_move: bool,
    },
    /// The datanode sends no heartbeats. `moves` means that its regions will fail over after a wait.
    Absent {
        absence: Absence,
        moves: bool,
        /// The keyspace of a sidecar with an automatic id, which cannot be started again.
        sidecar_of: Option<Arc<str>>,
    },
    /// A new process of the datanode waits for the old one's leases to expire.
    Restarted,
    /// The datanode has failed, and other datanodes are opening its regions.
    FailingOver {
        /// The datanode has an automatic id, and cannot be started again.
        is_sidecar: bool,
    },
    OpenFails,
    /// The storage lacks a state that a region has served.
    StorageBehind,
    LacksData {
        moves: bool,
    },
    WritesStuck,
    RequestsFail {
        moves: bool,
    },
    PortUnreachable {
        moves: bool,
    },
    CertificateRejected,
    ChecksFail {
        moves: bool,
    },
    /// A guard holds the regions of an impaired datanode. `can_override` means that an override would move them.
    EvacuationHeld {
        guard: &'static str,
        can_override: bool,
    },
    StorageDown {
        storage: String,
        can_override: bool,
    },
    RestoreHeld,
    RestorePending,
}

/// One kind of fault on one or more datanodes.
pub struct Fault {
    pub kind: FaultKind,
    pub cluster: ClusterId,
    pub nodes: Vec<NodeId>,
    /// A description of the fault on the first datanode. For an absent datanode, only its name, unless it cannot start.
    pub example: String,
    /// Number of regions on the datanodes.
    pub regions: usize,
    /// Time for which all the datanodes have had the fault.
    pub lasted: Option<Duration>,
    /// Wall-clock time of the operator's command that began the fault. 0 for other faults.
    pub ordered_at_ms: u64,
    /// Time until the fault ends on all the datanodes. `None` if it does not end by itself.
    pub left: Option<Duration>,
}

impl Fault {
    /// Creates the fault of one datanode, without times.
    pub fn new(kind: FaultKind, key: &NodeKey, example: String) -> Fault {
        Fault {
            kind,
            cluster: key.cluster,
            nodes: vec![key.id],
            example,
            regions: 0,
            lasted: None,
            ordered_at_ms: 0,
            left: None,
        }
    }

    /// Adds the datanodes of an equal fault.
    pub fn merge(&mut self, other: &Fault) {
        // Several datanodes may be opening the regions of one failed datanode.
        let is_known =
            |id: &NodeId| matches!(self.kind, FaultKind::FailingOver { .. }) && self.nodes.contains(id);
        let new: Vec<NodeId> = other.nodes.iter().copied().filter(|id| !is_known(id)).collect();
        self.nodes.extend(new);
        if self.example.is_empty() {
            self.example.clone_from(&other.example);
        }
        self.regions = self.regions.saturating_add(other.regions);
        (self.lasted, self.left) = (self.lasted.min(other.lasted), self.left.max(other.left));
    }

    /// Converts the fault to a cause with its cure.
    pub fn into_cause(self) -> Cause {
        let node_ids: Vec<u64> = match self.kind {
            FaultKind::StorageDown { .. } | FaultKind::RestoreHeld | FaultKind::RestorePending => Vec::new(),
            _ => self.nodes.iter().take(MAX_NODE_IDS).map(|id| id.0).collect(),
        };
        Cause {
            since_ms: self.lasted.map_or(self.ordered_at_ms, wall_clock_before),
            until_ms: self.left.map_or(0, wall_clock_after),
            node_id: node_ids.first().copied().unwrap_or_default(),
            node_ids,
            actor: if let FaultKind::Restarting { actor, .. } = &self.kind {
                actor.clone()
            } else {
                String::new()
            },
            ..self.with_remedy()
        }
    }

    fn code(&self) -> CauseCode {
        match self.kind {
            FaultKind::Restarting { .. } => CauseCode::RestartPlanned,
            FaultKind::Absent { absence: Absence::ShutDown, .. } => CauseCode::NodeStopped,
            FaultKind::Absent { .. } | FaultKind::Restarted | FaultKind::FailingOver { .. } => {
                CauseCode::NodeLost
            }
            FaultKind::OpenFails | FaultKind::StorageBehind | FaultKind::LacksData { .. } => {
                CauseCode::OpenFailed
            }
            FaultKind::WritesStuck => CauseCode::WritesStuck,
            FaultKind::RequestsFail { .. } => CauseCode::RequestsFail,
            FaultKind::PortUnreachable { .. } | FaultKind::CertificateRejected => CauseCode::PortUnreachable,
            FaultKind::ChecksFail { .. } => CauseCode::NodeImpaired,
            FaultKind::EvacuationHeld { .. } => CauseCode::EvacuationHeld,
            FaultKind::StorageDown { .. } => CauseCode::StorageDown,
            FaultKind::RestoreHeld => CauseCode::RestoreHeld,
            FaultKind::RestorePending => CauseCode::RestorePending,
        }
    }

    /// Returns the singular or the plural form, by the number of datanodes.
    fn inflect<'a>(&self, one: &'a str, several: &'a str) -> &'a str {
        if self.nodes.len() == 1 { one } else { several }
    }

    fn text(&self, names: &str) -> String {
        let example = &self.example;
        let (subject, has) = (self.inflect(example, names), self.inflect("has", "have"));
        let regions = format!("{} {}", self.inflect("Its", "Their"), format_count(self.regions, "region"));
        let left = format_duration(self.left.unwrap_or_default());
        let shared =
            |what: &str| self.inflect(example, &format!("{names} {what}. For example, {example}")).to_owned();
        match &self.kind {
            FaultKind::Restarting { by, .. } => {
                let error = if example.is_empty() { String::new() } else { format!(", but {example}") };
                format!(
                    "{names} {} restarting ({by}){error}. {regions} will wait for up to {left}",
                    self.inflect("is", "are")
                )
            }
            FaultKind::Absent { absence, moves, .. } => {
                let when = match self.left.filter(|left| !left.is_zero()) {
                    Some(_) => format!("in {left} unless {}", self.inflect("it returns", "they return")),
                    None => "now".to_owned(),
                };
                let outlook = if *moves { format!(". {regions} will move {when}") } else { String::new() };
                match absence {
                    Absence::CannotStart => shared("cannot start") + &outlook,
                    _ => format!("{subject} {has} {}{outlook}", self.describe_absence(*absence)),
                }
            }
            FaultKind::Restarted => {
                format!(
                    "{subject} {has} restarted. {regions} will reopen in {left}, when the old leases expire"
                )
            }
            FaultKind::FailingOver { .. } => {
                format!(
                    "{names} {has} failed. Other datanodes are opening {} regions",
                    self.inflect("its", "their")
                )
            }
            FaultKind::OpenFails => shared("cannot open regions"),
            FaultKind::StorageBehind => shared("have an older storage than the metadata"),
            FaultKind::LacksData { .. } => shared("lack the data of their regions"),
            FaultKind::WritesStuck => shared("have stuck writes"),
            FaultKind::RequestsFail { .. } => shared("fail clients' requests"),
            FaultKind::CertificateRejected => shared("have invalid certificates"),
            FaultKind::PortUnreachable { .. } => shared("accept no connections"),
            FaultKind::ChecksFail { .. } => shared("fail their storage checks"),
            FaultKind::EvacuationHeld { .. } => format!("the regions of {names} are not moved: {example}"),
            FaultKind::StorageDown { .. } | FaultKind::RestoreHeld | FaultKind::RestorePending => {
                example.clone()
            }
        }
    }

    /// Returns a phrase that follows "has" or "have".
    fn describe_absence(&self, absence: Absence) -> String {
        let lasted = format_duration(self.lasted.unwrap_or_default());
        let silent = format!("been silent for {}{lasted}", self.inflect("", "at least "));
        match absence {
            Absence::ShutDown => "shut down".to_owned(),
            Absence::Exited | Absence::CannotStart => "exited".to_owned(),
            Absence::PortRefuses => {
                format!(
                    "{silent}, and {} connections",
                    self.inflect("its port refuses", "their ports refuse")
                )
            }
            Absence::PortSilent => {
                format!("{silent}, and {} not respond", self.inflect("its port does", "their ports do"))
            }
            Absence::Silent => silent,
        }
    }

    /// Returns the row of the fault table whose remedy applies.
    fn situation(&self) -> Situation {
        match self.kind {
            // Cancelling several restarts at once could engage the brake, so the command is offered for one only.
            FaultKind::Restarting { can_move: true, .. } if self.nodes.len() == 1 => Situation::Restarting,
            FaultKind::Absent { absence: Absence::CannotStart, .. } => Situation::CannotStart,
            FaultKind::Absent { moves: false, sidecar_of: Some(_), .. } => Situation::StartSidecar,
            FaultKind::Absent { sidecar_of: Some(_), .. }
            | FaultKind::FailingOver { is_sidecar: true }
            | FaultKind::Restarted
            | FaultKind::LacksData { moves: true } => Situation::Resuming,
            FaultKind::Restarting { .. }
            | FaultKind::Absent { absence: Absence::ShutDown, moves: false, .. } => Situation::Stopped,
            FaultKind::Absent { moves: false, .. } => Situation::Silent,
            FaultKind::Absent { .. } | FaultKind::FailingOver { .. } => Situation::FailingOver,
            FaultKind::LacksData { .. } => Situation::LacksData,
            FaultKind::StorageBehind => Situation::StorageBehind,
            FaultKind::OpenFails => Situation::OpenFails,
            FaultKind::WritesStuck => Situation::WritesStuck,
            FaultKind::PortUnreachable { moves: true }
            | FaultKind::ChecksFail { moves: true }
            | FaultKind::RequestsFail { moves: true } => Situation::Evacuating,
            FaultKind::RequestsFail { .. } => Situation::RequestsFail,
            FaultKind::CertificateRejected => Situation::CertificateRejected,
            FaultKind::PortUnreachable { .. } => Situation::PortUnreachable,
            FaultKind::ChecksFail { .. } => Situation::ChecksFail,
            FaultKind::EvacuationHeld { guard: "suspected", .. } => Situation::EvacuationSuspected,
            FaultKind::EvacuationHeld { can_override: false, .. } => Situation::EvacuationHeld,
            FaultKind::EvacuationHeld { .. } => Situation::EvacuationNeedsMajority,
            FaultKind::StorageDown { can_override: true, .. } => Situation::StoragePartlyDown,
            FaultKind::StorageDown { .. } => Situation::StorageDown,
            FaultKind::RestoreHeld => Situation::RestoreHeld,
            FaultKind::RestorePending => Situation::RestorePending,
        }
    }

    /// Returns the cause with its text and remedy.
    fn with_remedy(&self) -> Cause {
        let names = name_nodes(self.cluster, &self.nodes);
        let first = self.nodes.first().map(|id| node_arguments(&NodeKey::datanode(self.cluster, *id)));
        let (keyspace, network) = match &self.kind {
            FaultKind::Absent { sidecar_of: Some(keyspace), absence, .. } => {
                let is_gone = matches!(absence, Absence::ShutDown | Absence::Exited);
                (&**keyspace, (!is_gone).then(|| format!(", or restore the network to {names}")))
            }
            _ => ("", None),
        };
        let words = [
            ("nodes", names.as_str()),
            ("id", first.as_deref().unwrap_or_default()),
            ("keyspace", keyspace),
            ("where", network.as_deref().unwrap_or_default()),
            ("it", self.inflect("it", "them")),
            ("its", self.inflect("its", "their")),
            ("has", self.inflect("has", "have")),
            ("process", self.inflect("process", "processes")),
        ];
        // Several causes share some situations, such as that of regions which are about to move.
        Cause { code: self.code().name().to_owned(), ..self.situation().cause(self.text(&names), &words) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sidecar_is_not_to_be_started_again() {
        let advice = |is_sidecar| {
            let key = NodeKey::datanode(ClusterId(0), NodeId(7));
            Fault::new(FaultKind::FailingOver { is_sidecar }, &key, String::new()).into_cause().advice
        };
        assert_eq!(advice(true), Situation::Resuming.advice(&[]));
        assert!(advice(false).ends_with("start datanode 7 again."), "{}", advice(false));
    }
}
