//! The phase that checks I24: a poisoned region and a wrong port each stay one fault.

use std::time::Duration;

use rand::seq::IndexedRandom as _;

use super::{Broken, LOOK, Run, broken};
use crate::fault::Action;
use crate::invariant::{i13_converges, routes};
use crate::world::{World, nanos};

const NAME: &str = "I24 containment";

/// Number of processes that the poisoned region may kill before the other regions are left in peace.
const MAX_KILLS: u64 = 4;

/// Time for which a condition must hold. It is shorter than the first back-off of a quarantine.
const STABLE: Duration = Duration::from_secs(8);

/// Time limit of each step. It covers the operator's retry of a quarantined region.
const TIMEOUT: Duration = Duration::from_secs(90);

impl Run {
    pub(super) fn contain(&mut self) -> Result<(), Broken> {
        self.poison()?;
        // Regions leave a live datanode only if its storage fences.
        if self.world.settings.refuses {
            self.restart_with_closed_port()?;
        }
        Ok(())
    }

    fn poison(&mut self) -> Result<(), Broken> {
        let Some((poisoned, route)) = routes(&self.world).choose(&mut self.random).cloned() else {
            return Ok(());
        };
        self.world.trace.say("sim", &format!("region {poisoned} is poisoned"));
        self.world.poison.set(Some(poisoned));
        self.restart(&format!("d{}", route.node_id));
        self.settle(|world| {
            let has_writer =
                |(region, epoch)| world.processes.iter().any(|it| it.writes(region) == Some(epoch));
            let others = routes(world).into_iter().filter(|(region, _)| *region != poisoned);
            let missing = others.map(|(region, route)| (region, route.epoch)).find(|it| !has_writer(*it));
            missing.map(|(region, _)| {
                format!("region {region} has no writer, although region {poisoned} is the poisoned one")
            })
        })?;
        self.world.poison.set(None);
        self.settle(i13_converges::missing)
    }

    fn restart_with_closed_port(&mut self) -> Result<(), Broken> {
        let Some((_, route)) = routes(&self.world).choose(&mut self.random).cloned() else { return Ok(()) };
        let host = format!("d{}", route.node_id);
        self.world.trace.say("sim", &format!("{host} restarts with a closed port"));
        self.world.act(&Action::ClosePorts(host.clone(), true));
        self.restart(&host);
        self.world.disturbed.insert(host.clone(), u64::MAX / 2);
        self.settle(|world| {
            let stayed = routes(world).into_iter().find(|(_, it)| it.node_id == route.node_id);
            stayed.map(|(region, _)| format!("region {region} is on {host}, whose port nobody reaches"))
        })?;
        self.world.act(&Action::ClosePorts(host, false));
        self.settle(i13_converges::missing)
    }

    fn restart(&mut self, host: &str) {
        self.world.disturbed.insert(host.to_owned(), self.world.now);
        self.world.act(&Action::Kill(host.to_owned()));
        self.world.act(&Action::Start(host.to_owned()));
    }

    /// Waits until `missing` has returned `None`, and no process has been killed, for [`STABLE`].
    fn settle(&mut self, missing: impl Fn(&World) -> Option<String>) -> Result<(), Broken> {
        let (deadline, mut since) = (self.world.now + nanos(TIMEOUT), self.world.now);
        while self.world.now < since + nanos(STABLE) {
            let (next, kills) = (self.world.now + LOOK, self.world.poison.kills());
            self.run_until(next)?;
            match (self.world.poison.kills(), missing(&self.world)) {
                (now, _) if now > MAX_KILLS => {
                    return Err(broken(NAME, format!("one region has killed {now} processes")));
                }
                (_, Some(what)) if self.world.now > deadline => return Err(broken(NAME, what)),
                (now, None) if now == kills => {}
                _ => since = self.world.now,
            }
        }
        Ok(())
    }
}
