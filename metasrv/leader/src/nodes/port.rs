//! The results of the leader's probes of a datanode's port.

use metasrv_core::id::Incarnation;
use metasrv_core::time::BootTime;

use super::sparse::Empty;

/// The result of the leader's probes of a datanode's port.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ProbeState {
    /// No probe result is available.
    #[default]
    Unknown,
    /// An earlier leader connected to the port, but this leader has not yet.
    Inherited,
    /// The port accepts connections.
    Accepting,
    /// The port accepts connections, and the process responds on them.
    Responsive,
    /// The port has refused connections since this time, and the datanode has no heartbeat stream.
    Refusing(BootTime),
    /// The process neither responds on its port nor sends heartbeats. The datanode counts as lost since this time.
    Unresponsive(BootTime),
}

/// The results of this leader's probes of a datanode's port. Kept across restarts of the datanode.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PortEvidence {
    /// Whether the port has ever responded to a probe. `None` if it has never accepted a connection.
    pub responds: Option<bool>,
    /// The probes since the heartbeats stopped. They prove nothing if the same process returns.
    absence: Option<AbsenceProbes>,
    /// The behaviour after the exit of an earlier process.
    earlier: Option<PortAfterExit>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AbsenceProbes {
    process: Option<Incarnation>,
    count: u8,
    /// Number of probes that something running responded to or reset.
    open: u8,
    is_refused: bool,
    /// Number of the latest probes that were all refused.
    refusals: u8,
}

/// The behaviour of a datanode's port after its process has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortAfterExit {
    /// The port refuses connections.
    Closed,
    /// Another program, such as a proxy, keeps accepting connections.
    Open,
}

impl Empty for PortEvidence {
    const EMPTY: &'static PortEvidence = &PortEvidence { responds: None, absence: None, earlier: None };
}

impl PortEvidence {
    /// Number of probes of a port after its datanode's heartbeats have stopped. One would not be enough,
    /// because it may reach a new process that has not connected yet.
    const ABSENCE_PROBES: u8 = 2;

    /// Number of refusals in a row that show a machine without a datanode.
    const LASTING_REFUSALS: u8 = 3;

    /// Returns the behaviour of the port after the latest exit that showed one.
    pub fn after_exit(&self) -> Option<PortAfterExit> {
        match self.absence {
            Some(probes) if probes.is_refused => Some(PortAfterExit::Closed),
            Some(probes) if probes.open >= Self::ABSENCE_PROBES => Some(PortAfterExit::Open),
            _ => self.earlier,
        }
    }

    /// Returns whether the port should be probed although `process` has stopped sending heartbeats.
    pub fn needs_absence_probe(&self, process: Option<Incarnation>) -> bool {
        let probes = self.absence.filter(|probes| probes.process == process);
        self.responds.is_some() && probes.is_none_or(|it| !it.is_refused && it.count < Self::ABSENCE_PROBES)
    }

    /// Returns whether the port has refused all of the latest probes since `process` stopped sending heartbeats.
    pub fn keeps_refusing(&self, process: Option<Incarnation>) -> bool {
        self.absence
            .is_some_and(|probes| probes.process == process && probes.refusals >= Self::LASTING_REFUSALS)
    }

    /// Records that the port refused a connection after `process` had stopped sending heartbeats.
    pub(super) fn record_refusal(&mut self, process: Option<Incarnation>) {
        let probes = self.absence_of(process);
        (probes.is_refused, probes.refusals) = (true, probes.refusals.saturating_add(1));
    }

    /// Records any other probe after `process` had stopped sending heartbeats. `is_open` is false for a
    /// timeout, which a hung process or a dead machine causes too.
    pub(super) fn record_absence_probe(&mut self, process: Option<Incarnation>, is_open: bool) {
        let probes = self.absence_of(process);
        (probes.count, probes.refusals) = (probes.count.saturating_add(1), 0);
        probes.open = probes.open.saturating_add(is_open.into());
    }

    /// Records that `process` sends heartbeats. If it is the process that was absent, it had only lost its connection.
    pub(super) fn record_presence(&mut self, process: Option<Incarnation>) {
        if self.absence.is_some_and(|probes| probes.process != process) {
            self.earlier = self.after_exit();
        }
        self.absence = None;
    }

    fn absence_of(&mut self, process: Option<Incarnation>) -> &mut AbsenceProbes {
        if self.absence.is_some_and(|probes| probes.process != process) {
            self.record_presence(process);
        }
        self.absence.get_or_insert(AbsenceProbes {
            process,
            count: 0,
            open: 0,
            is_refused: false,
            refusals: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(epoch: u64) -> Option<Incarnation> {
        Some(Incarnation { epoch, nonce: 1 })
    }

    fn after_probes(is_open: bool) -> PortEvidence {
        let mut evidence = PortEvidence { responds: Some(true), ..PortEvidence::default() };
        while evidence.needs_absence_probe(process(1)) {
            assert_eq!(evidence.after_exit(), None);
            evidence.record_absence_probe(process(1), is_open);
        }
        evidence
    }

    #[test]
    fn an_open_port_is_remembered_until_a_later_exit_closes_it() {
        let mut evidence = after_probes(true);
        evidence.record_presence(process(2));
        assert_eq!(evidence.after_exit(), Some(PortAfterExit::Open));
        evidence.record_refusal(process(2));
        assert_eq!(evidence.after_exit(), Some(PortAfterExit::Closed));
    }

    #[test]
    fn a_partition_or_a_hung_process_is_not_taken_for_a_proxy() {
        let mut partitioned = after_probes(true);
        partitioned.record_presence(process(1));
        assert_eq!((partitioned.after_exit(), after_probes(false).after_exit()), (None, None));
    }
}
