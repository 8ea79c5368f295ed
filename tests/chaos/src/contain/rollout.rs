//! Restarts one datanode after another with a wrong setting, for as long as each passes the readiness probe.

use std::time::Duration;

use metasrv_tests::binaries::binary;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::secured::{Secured, certificates};
use metasrv_tests::wait::{PATIENCE, now, reach};
use tokio::process::Command;
use tokio::time::sleep;

use crate::fleet::trial::{Fleet, POLL_PAUSE};
use crate::report::{Figure, count};
use crate::storage::{LIVE, Mistake};
use crate::text;
use crate::world::outage::{Outage, Target};

/// Rolls out each mistake and takes it back. A rollout stops at a datanode that is not ready within `patience`.
pub async fn roll_out_mistakes(fleet: &mut Fleet, patience: Duration) -> Result<Vec<Figure>, String> {
    const OTHER_PLACE: &str = "mistyped";
    std::fs::create_dir(fleet.directory().join(OTHER_PLACE)).map_err(text)?;
    let mut most = 0;
    for (name, mistake, place) in [
        ("port", Some(Mistake::AdvertisedPort(free_port())), LIVE),
        ("metasrv address", Some(Mistake::MetasrvPort(free_port())), LIVE),
        ("prefix", None, OTHER_PLACE),
        ("mount", Some(Mistake::ReadOnlyMount), LIVE),
    ] {
        let mut replaced = 0;
        while replaced < fleet.datanodes.len() {
            let is_ready = replace(fleet, replaced, (mistake, place), patience).await?;
            replaced += 1;
            if !is_ready {
                break;
            }
        }
        println!("  wrong {name}: {replaced} replaced");
        most = most.max(replaced);
        for index in 0..replaced {
            if !replace(fleet, index, (None, LIVE), PATIENCE).await? {
                return Err(format!(
                    "datanode {} is not ready after the wrong {name} was corrected",
                    index + 1
                ));
            }
        }
        fleet.writers.progress().await?;
    }
    most = most.max(roll_out_certificate(patience).await?);
    Ok(vec![Figure::new("bad_rollout_nodes_replaced", count(most), "datanodes").at_most(1.0)])
}

/// Restarts a datanode with these settings. Returns whether it became ready.
async fn replace(
    fleet: &mut Fleet,
    index: usize,
    settings: (Option<Mistake>, &'static str),
    patience: Duration,
) -> Result<bool, String> {
    let datanode = &mut fleet.datanodes[index];
    // A process with a wrong setting may have exited, or may be unable to shut down.
    let outage = if datanode.mistake.is_some() { Outage::Kill } else { Outage::Terminate };
    (datanode.mistake, datanode.storage_place) = settings;
    let (target, addr) = (Target::Datanode(datanode.id), datanode.addr.clone());
    fleet.bounce(target, outage).await?;
    Ok(becomes_ready(&[format!("--grpc-addr={addr}")], patience).await)
}

/// Rolls out certificates of another CA in a cluster with TLS. Returns the number of replaced datanodes.
async fn roll_out_certificate(patience: Duration) -> Result<usize, String> {
    let (secured, ports) = (Secured::start(1, 0).await, [free_port(), free_port(), free_port()]);
    let (right, wrong) = (secured.directory().join("certificates"), secured.directory().join("other"));
    let start = |id: usize| secured.datanode_at(id as u64, &format!("datanode-{id}"), ports[id - 1], &[]);
    let probe = |id: usize| {
        let files = [
            ("ca", "ca.pem".to_owned()),
            ("certificate", format!("datanode-{id}.pem")),
            ("key", format!("datanode-{id}.key")),
        ];
        let flags = files.map(|(flag, file)| format!("--tls-{flag}={}", right.join(file).display()));
        [&flags[..], &[format!("--grpc-addr=127.0.0.1:{}", ports[id - 1])]].concat()
    };
    let mut processes = Vec::new();
    for id in 1..=ports.len() {
        processes.push(start(id));
        reach("a datanode with the right certificate is ready", async || {
            becomes_ready(&probe(id), patience).await.then_some(()).ok_or_else(|| "it is not".to_owned())
        })
        .await?;
    }
    certificates(secured.directory(), "other").await;
    let mut replaced = 0;
    for process in processes.drain(..) {
        process.terminate(PATIENCE).await;
        replaced += 1;
        for file in ["pem", "key"].map(|ending| format!("datanode-{replaced}.{ending}")) {
            std::fs::copy(wrong.join(&file), right.join(&file)).map_err(text)?;
        }
        let _process = start(replaced);
        if !becomes_ready(&probe(replaced), patience).await {
            break;
        }
    }
    println!("  wrong certificate: {replaced} replaced");
    Ok(replaced)
}

/// Repeats the readiness probe of the Kubernetes manifests.
async fn becomes_ready(flags: &[String], patience: Duration) -> bool {
    let deadline = now() + patience;
    while now() < deadline {
        let mut probe = Command::new(binary("datanode"));
        probe.args(["health", "--ready", "--live"]).args(flags).kill_on_drop(true);
        if metactl::run(probe).await.code == 0 {
            return true;
        }
        sleep(POLL_PAUSE).await;
    }
    false
}
