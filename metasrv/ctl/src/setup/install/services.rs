//! Starts a host's services and timers, restarts those whose settings have changed, and waits until they are ready.

use std::path::Path;
use std::time::Duration;

use metasrv_base::format::format_list;
use tokio::time::{Instant, sleep};

use super::etcd::{Member, Start};
use super::machine::Machine;
use super::{RECORD, SettingsFile, recorded_services};
use crate::exit::{Exit, Failure};
use crate::output::{print_stderr, print_warnings};
use crate::setup::files;
use crate::setup::plan::Service;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The stable code with which `datanode health --ready` reports another storage. No wait changes that.
const STORAGE_CHANGED: &str = "[storage_changed]";

/// Returns the units that are enabled with `service`.
fn units(service: Service) -> impl Iterator<Item = &'static str> {
    let timer = match service {
        Service::Etcd => None,
        Service::Replica => Some("metasrv-snapshot.timer"),
        Service::Datanode => Some("datanode-sweep.timer"),
    };
    std::iter::once(service.unit()).chain(timer)
}

/// Makes systemd run exactly the bundle's services. Returns a sentence about their state.
pub async fn start(
    machine: &Machine,
    settings: &[SettingsFile],
    etcd: Option<(&Member<'_>, Start)>,
    deadline: Instant,
) -> Result<String, Failure> {
    for service in recorded_services().filter(|it| settings.iter().all(|file| file.service != *it)) {
        machine.systemctl(&Vec::from_iter(["disable", "--now"].into_iter().chain(units(service)))).await?;
        files::remove(&Path::new(RECORD).join(service.settings_file()))?;
        print_stderr(&format!("stopped {}", service.unit()));
    }
    // The hosts without which a new etcd has no quorum. Nothing can become ready before they start.
    let mut awaited = Vec::new();
    let mut outcome = "No service needed a restart.";
    for SettingsFile { service, needs_restart, .. } in settings {
        let was_active = machine.is_active(*service).await;
        let is_joining = *service == Service::Etcd && etcd.is_some_and(|(_, start)| start == Start::Join);
        let needs_restart = *needs_restart || is_joining;
        if was_active && needs_restart {
            machine.systemctl(&["restart", service.unit()]).await?;
            print_stderr(&format!("restarted {}", service.unit()));
        }
        machine.systemctl(&Vec::from_iter(["enable", "--now"].into_iter().chain(units(*service)))).await?;
        if !was_active {
            print_stderr(&format!("started {}", service.unit()));
        }
        // After certificates have expired, no service may be ready until most hosts have new ones.
        if was_active && !needs_restart {
            continue;
        }
        outcome = "Its services are ready.";
        match (service, etcd) {
            (Service::Etcd, Some((member, start))) => {
                wait(*service, deadline, async || member.listens().await).await?;
                if start != Start::Join {
                    awaited = member.awaited_peers().await;
                }
                if awaited.is_empty() {
                    wait(*service, deadline, async || member.probe().await).await?;
                    Member::forget_join(machine)?;
                }
            }
            _ if !awaited.is_empty() => {}
            (Service::Datanode, _) => {
                let variables = machine.settings.join(service.settings_file());
                wait(*service, deadline, async || {
                    machine.run_datanode(&variables, &["health", "--ready"]).await
                })
                .await?;
            }
            _ => wait(*service, deadline, async || machine.run_metasrv(&["health", "--ready"]).await).await?,
        }
    }
    if !awaited.is_empty() {
        return Ok(format!("Its services wait for etcd on {}.", format_list(awaited)));
    }
    let has_new_replica = settings.iter().any(|file| file.service == Service::Replica && file.needs_restart);
    if has_new_replica && machine.systemctl(&["start", "metasrv-snapshot.service"]).await.is_err() {
        print_warnings(&[
            "no snapshot was saved. For the reason, run: journalctl -u metasrv-snapshot".to_owned()
        ]);
    }
    Ok(outcome.to_owned())
}

async fn wait<T>(
    service: Service,
    deadline: Instant,
    probe: impl AsyncFn() -> Result<T, String>,
) -> Result<(), Failure> {
    while let Err(why) = probe().await {
        let unit = service.unit();
        let advice = match why.contains(STORAGE_CHANGED) {
            true => "If the change is intended, install the other hosts, and run `metactl recover`. Then run this command \
                     again on each."
                .to_owned(),
            false if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            false => format!("Fix the error that `journalctl -u {unit}` shows, and run this command again."),
        };
        return Err(Failure::new(Exit::TimedOut, format!("{unit} is not ready: {why}")).with_advice(advice));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_datanode_on_a_copy_ends_the_wait_and_names_the_recovery() {
        let began = Instant::now();
        let deadline = began + Duration::from_secs(120);
        for (why, advice, ended_at) in
            [(STORAGE_CHANGED, "`metactl recover`", began), ("is warming up", "journalctl", deadline)]
        {
            let probe = async || Err::<(), _>(format!("db1:4001 {why}"));
            let failure = format!("{:?}", wait(Service::Datanode, deadline, probe).await.unwrap_err());
            assert!(failure.contains(advice) && Instant::now() == ended_at, "{failure}");
        }
    }
}
