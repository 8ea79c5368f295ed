//! `datanode sidecar` with real applications: its guarantees, its place in a cluster, and its treatment of mistakes.
//!
//! `guarantees` and `streams` test each guarantee of docs/reference/sidecar.md. The deep suite `system` runs each again without its
//! rule. `applications` runs the servers in `tests/applications/`, whose dependencies `make applications` installs.
//! `transparency` generates exchanges, and compares them with and without sidecars. `crowds` tries to exhaust them.
//! `supervision` tests the sidecar as a parent process, and `addresses` what the application learns of its client.
//! `watchdog` generates faults of the sidecar, and `ownership` tests returning keys and sidecars with different routes.

mod addresses;
mod applications;
mod cluster;
mod crowds;
mod guarantees;
mod healing;
mod http2;
mod mistakes;
mod ownership;
mod rollbacks;
mod streams;
mod supervision;
mod transparency;
mod watchdog;

use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::sidecar::{Apps, Call, Sidecar};
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(30);

/// The flags of a sidecar that works on a keyspace of one region.
const WORK: &str = "--work --regions 1";

/// The flags of a sidecar that routes the keys of four regions.
const ROUTE: &str = "--route /keys/{key} --regions 4";

/// An installation, and the applications of its sidecars.
struct Site {
    apps: Apps,
    cluster: Cluster,
}

impl Site {
    /// Starts one replica with leases of this length. Each sidecar gets `flags`.
    async fn start(lease: &str, flags: &str) -> Site {
        let builder = Cluster::steady().argument("--region-lease", lease);
        Site::on(builder.start().await, flags)
    }

    fn on(cluster: Cluster, flags: &str) -> Site {
        Site {
            apps: Apps::new(cluster.directory(), &format!("--metasrv {} {flags}", cluster.addrs().join(","))),
            cluster,
        }
    }

    /// Starts two sidecars. The first gets all regions.
    async fn pair(&mut self, flags: &str, regions: usize) -> (Sidecar, Sidecar) {
        let first = self.apps.start(flags).await;
        self.cluster.all_writable(regions, LONG).await;
        (first, self.apps.start(flags).await)
    }

    async fn metactl(&self, line: &str) -> Run {
        let run = metactl::on(&self.cluster, line).await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
        run
    }

    /// Waits until the output of a command contains `text`, whatever its exit code.
    async fn shows(&self, line: &str, text: &str) {
        eventually(LONG, &format!("`{line}` shows {text:?}"), async || {
            let run = metactl::on(&self.cluster, line).await;
            let shown = (run.data + &run.said).split_whitespace().collect::<Vec<_>>().join(" ");
            if shown.contains(text) { Ok(()) } else { Err(shown) }
        })
        .await;
    }

    /// Waits for a work call under an epoch above `epoch`.
    async fn work_above(&self, epoch: u64) -> Call {
        self.apps.call("work", LONG, |call| call.epoch() > epoch).await.unwrap()
    }
}
