//! Describes the faults of datanodes, and merges equal faults of several datanodes into one cause.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::{wall_clock_after, wall_clock_before};
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::health_verdict::CauseCode;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_leader::{Node, ProbeState, node_arguments};
use metasrv_proto::admin::Cause;

use super::wording::{OVERRIDE_COMMAND, cause, name_nodes};

/// Maximum number of ids in a cause's `node_ids`, which then takes at most 10 KB.
const MAX_NODE_IDS: usize = 1_000;

/// The advice for a fault that ends without an operator.
const NO_ACTION: &str = "No action is needed: writes resume automatically.";

/// The way in which a datanode stopped sending heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    ShutDown,
    Exited,
    PortRefuses,
    PortSilent,
    Silent,
}

impl Absence {
    /// Classifies a datanode that sends no heartbeats.
    pub fn of_node(node: &Node) -> Absence {
        match node.port {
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
    /// A description of the fault on the first datanode. For the kinds of an absent datanode, only its name.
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
        self.regions = self.regions.saturating_add(other.regions);
        (self.lasted, self.left) = (self.lasted.min(other.lasted), self.left.max(other.left));
    }

    /// Converts the fault to a cause with its cure.
    pub fn into_cause(self) -> Cause {
        let names = name_nodes(self.cluster, &self.nodes);
        let (advice, command) = self.cure(&names);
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
            command,
            ..cause(self.code(), self.text(&names), advice)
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
                format!(
                    "{names} {} restarting ({by}). {regions} will wait for up to {left}",
                    self.inflect("is", "are")
                )
            }
            FaultKind::Absent { absence, moves, .. } => {
                let when = match self.left.filter(|left| !left.is_zero()) {
                    Some(_) => format!("in {left} unless {}", self.inflect("it returns", "they return")),
                    None => "now".to_owned(),
                };
                let outlook = if *moves { format!(". {regions} will move {when}") } else { String::new() };
                format!("{subject} {has} {}{outlook}", self.describe_absence(*absence))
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
            Absence::Exited => "exited".to_owned(),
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

    /// Returns the advice, and the command or an empty string.
    fn cure(&self, names: &str) -> (String, String) {
        let (it, its) = (self.inflect("it", "them"), self.inflect("its", "their"));
        let stop =
            format!("kill {its} {}, so that the regions fail over", self.inflect("process", "processes"));
        let manual = |advice: String| (advice, String::new());
        match (&self.kind, self.nodes.as_slice()) {
            // Cancelling several restarts at once could engage the brake, so the command is offered for one only.
            (FaultKind::Restarting { can_move: true, .. }, [id]) => (
                format!("Start {names} again. If it will not return soon, let its regions fail over."),
                format!("metactl node restarting {} --cancel", node_arguments(&NodeKey::datanode(self.cluster, *id))),
            ),
            (FaultKind::Absent { moves: false, sidecar_of: Some(keyspace), absence }, _) => {
                let is_gone = matches!(absence, Absence::ShutDown | Absence::Exited);
                let network = if is_gone { String::new() } else { format!(", or restore the network to {names}") };
                manual(format!("Start a sidecar of keyspace {keyspace}{network}."))
            }
            (FaultKind::Absent { sidecar_of: Some(_), .. } | FaultKind::FailingOver { is_sidecar: true }, _) => {
                manual(NO_ACTION.to_owned())
            }
            (FaultKind::Restarting { .. } | FaultKind::Absent { absence: Absence::ShutDown, moves: false, .. }, _) => {
                manual(format!("Start {names} again."))
            }
            (FaultKind::Absent { moves: false, .. }, _) => {
                manual(format!("Start {names} again, or restore the network to {it}."))
            }
            (FaultKind::Absent { .. } | FaultKind::FailingOver { .. }, _) => {
                manual(format!("{NO_ACTION} To restore capacity, start {names} again."))
            }
            (FaultKind::Restarted | FaultKind::LacksData { moves: true }, _) => manual(NO_ACTION.to_owned()),
            (FaultKind::LacksData { .. }, _) => manual(format!("Restart {names} with the former storage.")),
            (FaultKind::StorageBehind, _) => (
                "If the storage was replaced by mistake, put the newer one back. Otherwise adopt it as it is, which \
                 gives up the writes that it lacks. The command shows its plan first."
                    .to_owned(),
                "metactl recover".to_owned(),
            ),
            (FaultKind::OpenFails, _) => manual(format!(
                "Fix the error on {names}: check {its} log, free space and file permissions. The leader retries \
                 automatically."
            )),
            (FaultKind::WritesStuck, _) => {
                manual(format!("Check the storage and the log of {names}. If the writes stay stuck, {stop}."))
            }
            (FaultKind::PortUnreachable { moves: true } | FaultKind::ChecksFail { moves: true } | FaultKind::RequestsFail { moves: true }, _) => {
                manual(format!("The regions are moving to other datanodes. To restore capacity, repair {names}."))
            }
            (FaultKind::RequestsFail { .. }, _) => {
                manual(format!("Fix the quoted error. If only {names} {} it, {stop}.", self.inflect("has", "have")))
            }
            (FaultKind::CertificateRejected, _) => manual(format!(
                "Replace the certificate of {names} with a current one for {its} advertised host (docs/deploy/security.md). \
                 No restart is needed."
            )),
            (FaultKind::PortUnreachable { .. }, _) => manual(format!(
                "Make {names} reachable at {its} advertised address: check the listener, proxies and firewalls. \
                 If that is not possible, {stop}."
            )),
            (FaultKind::ChecksFail { .. } | FaultKind::EvacuationHeld { can_override: false, .. }, _) => {
                manual(format!("Restore the access of {names} to the storage. If that is not possible, {stop}."))
            }
            (FaultKind::EvacuationHeld { .. }, _) => repair_or_override(names),
            (FaultKind::StorageDown { can_override: true, .. }, _) => repair_or_override("the storage"),
            (FaultKind::StorageDown { .. }, _) => {
                manual("Repair the storage, or the network to it. Writes then resume automatically.".to_owned())
            }
            (FaultKind::RestoreHeld, _) => (
                "Put the missing regions back into the storage. If they are lost, serve the older values that \
                 remain. This gives up newer writes to the held keys."
                    .to_owned(),
                "metactl snapshot confirm".to_owned(),
            ),
            (FaultKind::RestorePending, _) => manual(
                "Make sure that a datanode of each storage is running and can read that storage. The leader retries \
                 automatically."
                    .to_owned(),
            ),
        }
    }
}

/// Returns the advice and the command for regions that only the majority guard holds.
fn repair_or_override(faulty: &str) -> (String, String) {
    let advice = format!(
        "Repair {faulty} if you can. If the working datanodes can carry the load, move the regions to them."
    );
    (advice, OVERRIDE_COMMAND.to_owned())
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
        assert_eq!(advice(true), NO_ACTION);
        assert!(advice(false).ends_with("start datanode 7 again."), "{}", advice(false));
    }
}
