//! The cost of `datanode storage backup`: for the writers, and in bytes.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::binaries::binary;
use metasrv_tests::figures::Figures;
use metasrv_tests::object::client::Keyspace;
use metasrv_tests::object::s3::{self, S3Server};
use metasrv_tests::object::setup::{LATENCY, Setup, key};
use metasrv_tests::process::set_environment;
use metasrv_tests::wait::now;

use super::{Size, VALUE_BYTES, WRITERS, compare, fill, keys_in, quiet_for};
use crate::{Goal, count, judge};

const PREFIX: &str = "backed-up";

pub(super) async fn run(server: &S3Server, size: Size, figures: &mut Figures) -> Result<(), String> {
    println!("Backups of {} MiB to another prefix, with {LATENCY:?} added to each request:", size.backup_mib);
    let setup = Setup::start(server, PREFIX, &[]).await;
    let keyspace = setup.keyspace("backed-up", []).await?;
    fill(&keyspace, size.backup_mib).await?;
    quiet_for(&setup, size.gc_delay + Duration::from_secs(3)).await;
    setup.proxy.set_delay(LATENCY);
    back_up(&setup, "backups").await?;
    let first = server.stored_bytes("backups").await;
    for number in (0..keys_in(size.backup_mib)).step_by(100) {
        keyspace.put(&key(number), &[b'w'; VALUE_BYTES as usize]).await?;
    }
    back_up(&setup, "backups").await?;
    let second = server.stored_bytes("backups").await - first;
    judge(
        figures,
        "object_second_backup_bytes_vs_first",
        count(second) / count(first),
        "x",
        Goal::AtMost(0.2),
    );

    let mut rounds = Vec::new();
    for round in 0..size.rounds {
        let (began, place) = (now(), format!("backups-{round}"));
        let during = put_rate_during(&keyspace, back_up(&setup, &place)).await?;
        let took = now().since(began);
        let pause = async {
            tokio::time::sleep(took).await;
            Ok(())
        };
        let idle = put_rate_during(&keyspace, pause).await?;
        println!("  {during:.0} puts a second during a first backup of {took:.1?}, {idle:.0} without one");
        rounds.push((during, idle));
        s3::replace_prefix(&server.endpoint(), "unused", &place).await;
    }
    let names = [
        "object_puts_during_backup_per_s",
        "object_puts_without_backup_per_s",
        "object_puts_during_backup_vs_idle",
    ];
    compare(figures, names, "1/s", &rounds, Goal::AtLeast(0.8));
    Ok(())
}

async fn back_up(setup: &Setup, prefix: &str) -> Result<(), String> {
    let mut command = tokio::process::Command::new(binary("datanode"));
    set_environment(command.as_std_mut(), &s3::datanode_environment(&setup.proxy.endpoint(), PREFIX));
    command.args(["storage", "backup", "--to", &format!("s3://{}/{prefix}", s3::BUCKET)]).kill_on_drop(true);
    let output = command.output().await.map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Returns the puts a second of [`WRITERS`] sequential writers while `work` runs.
async fn put_rate_during(
    keyspace: &Keyspace,
    work: impl Future<Output = Result<(), String>>,
) -> Result<f64, String> {
    let (began, puts) = (now(), Cell::new(0));
    let write = async |writer: usize| {
        while keyspace.put(&format!("writer-{writer}"), &[b'v'; 100]).await.is_ok() {
            puts.set(puts.get() + 1);
        }
    };
    tokio::select! {
        biased;
        done = work => done.map(|()| count(puts.get()) / now().since(began).as_secs_f64()),
        _ = join_all((0..WRITERS).map(write)) => Err("the puts fail".to_owned()),
    }
}
