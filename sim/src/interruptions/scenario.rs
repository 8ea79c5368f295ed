//! The steps of one case.
//!
//! 1. Create a keyspace on datanode 1, write every key, and save a snapshot.
//! 2. Start the change while a client writes, and let the fault strike at the chosen storage operation.
//! 3. Repeat the change if the fault has undone it.
//! 4. Split again, and kill the region's datanode before it acts, so that the interrupted datanode takes over the new region.
//! 5. Merge the two halves on the interrupted datanode.
//!
//! Every key is read and written after each step.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::case::{Case, Change, Fault, Fencing};
use super::checks::{all_writable, await_closed, await_writers, fill, finish, probe, verify};
use super::cluster::{Cluster, NODES, Step, TIMING};
use super::gate::{Effect, Operation};
use super::node::host_name;
use super::operator::{Command, Operator};

/// The bound of the first split or merge.
const FIRST_BOUND: &str = "m";

/// The bound of the second split and merge.
const SECOND_BOUND: &str = "t";

/// A key in the leftmost region, which no take-over moves.
const LEFT_KEY: &str = "bob";

/// A key between the two bounds.
const MIDDLE_KEY: &str = "pat";

/// A key above both bounds, which every change moves.
const RIGHT_KEY: &str = "uma";

/// A pause that is too short for a failover.
const SHORT_PAUSE: Duration = Duration::from_millis(200);

/// Time limit for the failover of one datanode: five leases. The leader undoes a stuck take-over only later,
/// so that undo cannot hide the failure.
const FAILOVER_LIMIT: Duration = TIMING.region_lease.saturating_mul(5);

/// Runs a case. Returns the storage operations of the change, up to the interrupted one.
pub(super) fn run(cluster: &mut Cluster, case: Case) -> Step<Vec<Operation>> {
    let operator = Operator::connect(cluster)?;
    let mut scenario = Scenario { cluster, operator, case };
    scenario.set_up()?;
    if case.change == Change::Recover {
        return super::recovery::run(scenario.cluster, &scenario.operator, case);
    }
    let snapshot = scenario.operator.save_snapshot(scenario.cluster)?;
    let operations = scenario.run_change()?;
    let victim = if case.fault == Fault::EarlyDrop {
        1
    } else {
        let last = operations.last().ok_or("the change performs no storage operation")?;
        NODES
            .into_iter()
            .find(|node| host_name(*node) == last.host)
            .ok_or("no datanode performs the operation")?
    };
    scenario.interrupt(victim, &snapshot)?;
    scenario.verify()?;
    // Later steps reopen the regions and would hide a leak. A lost write matters more, so the leak is reported last.
    let closed = await_closed(scenario.cluster);
    scenario.repeat_change()?;
    scenario.split_onto(victim)?;
    scenario.merge_on(victim, MIDDLE_KEY, SECOND_BOUND)?;
    finish(scenario.cluster, &scenario.operator)?;
    closed.map(|()| operations)
}

struct Scenario<'a> {
    cluster: &'a mut Cluster,
    operator: Operator,
    case: Case,
}

impl Scenario<'_> {
    /// Starts the datanodes, creates the keyspace and writes every key. Datanode 1 starts first, so that it
    /// gets all regions.
    fn set_up(&mut self) -> Step {
        self.cluster.fences = self.case.fencing == Fencing::On;
        self.cluster.start_node(1)?;
        self.operator.await_nodes(self.cluster, 1)?;
        self.operator.create_keyspace(self.cluster, self.initial_bounds())?;
        self.cluster.start_node(2)?;
        self.cluster.start_node(3)?;
        self.operator.await_nodes(self.cluster, NODES.len())?;
        self.cluster.sleep(TIMING.heartbeat_interval)?;
        fill(self.cluster, &self.operator)
    }

    /// Returns the bounds with which the keyspace is created. The change then leaves exactly two regions,
    /// which `split_onto` relies on.
    fn initial_bounds(&self) -> &'static [&'static str] {
        match self.case.change {
            Change::Split | Change::Recover => &[],
            Change::Merge => &["f", FIRST_BOUND],
            Change::Migration => &[FIRST_BOUND],
        }
    }

    fn command(&self) -> Step<Command> {
        Ok(match self.case.change {
            Change::Split | Change::Recover => Command::Split { at: FIRST_BOUND },
            Change::Merge => Command::Merge { at: FIRST_BOUND },
            Change::Migration => Command::Migrate { region: self.cluster.locate(RIGHT_KEY)?.0, to: 2 },
        })
    }

    /// Runs the change until the gate triggers or the change is complete. A client writes a moving key meanwhile.
    fn run_change(&mut self) -> Step<Vec<Operation>> {
        let Case { fault, point, .. } = self.case;
        let effect = if fault == Fault::Error { Effect::Fail } else { Effect::Hold };
        self.cluster.gate.arm((fault != Fault::None).then_some((point, effect)));
        let mut last_put = Rc::new(RefCell::new(Some(false)));
        let mut write_until_triggered = |cluster: &mut Cluster| {
            let (region, id) = cluster.locate(RIGHT_KEY)?;
            let is_due = fault != Fault::IdleRestore && last_put.borrow().is_some();
            if let Some(node) =
                cluster.running(id).filter(|_| is_due && cluster.gate.is_armed()).map(Rc::clone)
            {
                last_put =
                    cluster.spawn(&host_name(id), async move { node.put(&[region], RIGHT_KEY).await })?;
            }
            Ok(!cluster.gate.is_armed())
        };
        let command = self.command()?;
        self.operator.execute_until(self.cluster, command, &mut write_until_triggered)?;
        if fault == Fault::EarlyDrop {
            return Ok(self.cluster.gate.disarm());
        }
        self.cluster.retry("no writer: the change does not complete", |cluster| {
            Ok(write_until_triggered(cluster)? || all_writable(cluster))
        })?;
        let operations = self.cluster.gate.disarm();
        if fault == Fault::IdleRestore {
            // The changed regions get their first lease.
            self.cluster.sleep(TIMING.heartbeat_interval)?;
        } else if point == 0 {
            self.verify()?;
        } else if fault != Fault::None && operations.len() != point {
            return Err(format!("the change has only {} storage operations", operations.len()));
        }
        Ok(operations)
    }

    fn interrupt(&mut self, victim: u64, snapshot: &[u8]) -> Step {
        match self.case.fault {
            Fault::None | Fault::Error | Fault::Restart => probe(self.cluster).map(drop),
            Fault::Pause => {
                self.cluster.pause(victim)?;
                self.cluster.sleep(SHORT_PAUSE)?;
                probe(self.cluster)?;
                self.resume(victim)
            }
            Fault::Failover => {
                self.cluster.pause(victim)?;
                self.await_failover()?;
                self.resume(victim)
            }
            Fault::Cutoff => {
                self.cluster.pause(victim)?;
                self.cluster.set_connected(victim, false);
                self.await_failover()?;
                self.resume_cut_off(victim)
            }
            Fault::Death => {
                self.cluster.kill(victim)?;
                self.await_failover()?;
                self.cluster.start_node(victim)
            }
            Fault::Drop | Fault::EarlyDrop => self.drop_keyspace(victim),
            Fault::Restore | Fault::IdleRestore => {
                self.cluster.pause(victim)?;
                self.cluster.set_connected(victim, false);
                self.operator.restore(self.cluster, snapshot)?;
                self.verify()?;
                self.resume_cut_off(victim)
            }
        }
    }

    fn await_failover(&mut self) -> Step {
        let began = self.cluster.now();
        probe(self.cluster)?;
        // The target of a migration owns no region yet, so writers alone do not show that the leader has noticed its loss.
        self.cluster.sleep(TIMING.grant_wait())?;
        self.verify()?;
        match self.cluster.now() - began {
            took if took > FAILOVER_LIMIT => Err(format!("no writer: the failover took {took:?}")),
            _ => Ok(()),
        }
    }

    /// Resumes the datanode, and probes all keys twice: at once, and after it has had time to finish the
    /// interrupted work.
    fn resume(&mut self, victim: u64) -> Step {
        self.cluster.resume(victim)?;
        probe(self.cluster)?;
        self.cluster.sleep(SHORT_PAUSE)?;
        probe(self.cluster).map(drop)
    }

    fn resume_cut_off(&mut self, victim: u64) -> Step {
        self.resume(victim)?;
        self.cluster.set_connected(victim, true);
        Ok(())
    }

    /// Drops the keyspace while the victim is paused, and then creates it again for the remaining steps.
    fn drop_keyspace(&mut self, victim: u64) -> Step {
        self.cluster.pause(victim)?;
        self.cluster.set_connected(victim, false);
        self.operator.drop_keyspace(self.cluster)?;
        if self.case.fencing == Fencing::Off {
            // Without fencing, a drop takes effect when the leases have ended.
            self.cluster.sleep(TIMING.grant_wait())?;
        }
        self.resume_cut_off(victim)?;
        self.operator.create_keyspace(self.cluster, &[FIRST_BOUND])?;
        fill(self.cluster, &self.operator)
    }

    /// Repeats the change if a restore or an undo has reverted it. The same regions then split or merge a
    /// second time.
    fn repeat_change(&mut self) -> Step {
        self.operator.await_procedures(self.cluster)?;
        let command = self.command()?;
        match self.case.change {
            _ if command.is_stored(self.cluster)
                || matches!(self.case.fault, Fault::Drop | Fault::EarlyDrop) =>
            {
                Ok(())
            }
            Change::Merge => self.merge_on(self.cluster.locate("joe")?.1, "joe", FIRST_BOUND),
            Change::Split | Change::Migration | Change::Recover => {
                self.operator.execute(self.cluster, command)?;
                self.verify()
            }
        }
    }

    /// Splits the right region so that `victim` takes over the new half from a parent that a third datanode leads.
    ///
    /// The victim must then read the parent from the storage. Anything that it still remembers of the parent is stale.
    fn split_onto(&mut self, victim: u64) -> Step {
        let holder = if victim == 1 { 2 } else { 1 };
        // Failover gives the parent to datanode 3, which is empty, and the new region to the victim, which wins the tie by its id.
        self.move_region(RIGHT_KEY, holder)?;
        self.move_region(LEFT_KEY, victim)?;
        self.verify()?;
        self.operator.execute(self.cluster, Command::Split { at: SECOND_BOUND })?;
        self.cluster.kill(holder)?;
        self.cluster.wait("no writer: regions do not leave a dead datanode", |cluster| {
            cluster.routes.values().all(|route| route.node_id != holder)
        })?;
        // Pause the victim briefly, so that the parent's new writer opens its region first.
        self.cluster.pause(victim)?;
        self.cluster.sleep(SHORT_PAUSE / 4)?;
        self.cluster.resume(victim)?;
        let placement = (self.cluster.locate(MIDDLE_KEY)?.1, self.cluster.locate(RIGHT_KEY)?.1);
        if self.case.fault == Fault::None && placement != (3, victim) {
            return Err(format!(
                "the scenario is outdated: failover placed the halves on datanodes {placement:?}"
            ));
        }
        self.verify()
    }

    /// Merges the region of `left_key` with its right neighbour, which begins at `bound`, on `node`.
    fn merge_on(&mut self, node: u64, left_key: &'static str, bound: &'static str) -> Step {
        self.move_region(left_key, node)?;
        self.move_region(bound, node)?;
        self.operator.execute(self.cluster, Command::Merge { at: bound })?;
        self.verify()
    }

    fn move_region(&mut self, key: &str, to: u64) -> Step {
        let (region, _) = self.cluster.locate(key)?;
        self.operator.execute(self.cluster, Command::Migrate { region, to })?;
        await_writers(self.cluster, &self.operator)
    }

    fn verify(&mut self) -> Step {
        verify(self.cluster, &self.operator)
    }
}
