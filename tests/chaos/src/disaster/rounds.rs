//! One round of each disaster.

use std::time::Duration;

use metasrv_tests::binaries::binary;
use metasrv_tests::object::ledger::Running;
use metasrv_tests::object::s3;
use metasrv_tests::process::Process;
use metasrv_tests::wait::{PATIENCE, now};
use rand::RngExt as _;
use tokio::time::sleep;

use super::site::Site;
use crate::report::{Figure, count};
use crate::storage::LIVE;
use crate::world::World;
use crate::world::outage::{Outage, Target};

/// The place of the older copy, and that of the backups.
const OLDER: &str = "older";
const BACKUPS: &str = "backups";

/// The time limit of a read that is expected to fail.
const SHORT_LIMIT: Duration = Duration::from_secs(3);

fn zero(name: &'static str, value: usize, unit: &'static str) -> Figure {
    Figure::new(name, count(value), unit).at_most(0.0)
}

fn fail_all(world: &mut World, outage: Outage) -> Result<(), String> {
    world.ids().into_iter().try_for_each(|id| world.fail(Target::Datanode(id), outage))
}

async fn heal_all(world: &mut World, outage: Outage) -> Result<(), String> {
    for id in world.ids() {
        world.heal(Target::Datanode(id), outage).await?;
    }
    Ok(())
}

fn random_node(world: &World) -> u64 {
    rand::rng().random_range(1..=world.ids().len() as u64)
}

pub async fn recover(site: &mut Site) -> Result<Vec<Figure>, String> {
    let writers = site.start_writers().await?;
    site.change_regions().await?;
    // This datanode has a region that stays, while other changes may be unfinished.
    let (mut stale, addrs) = (Running::default(), site.world.addrs());
    let keyspace = site.ledgers[0].connect(&addrs).await?;
    let victim = keyspace.locate("a0").node_id;
    site.world.fail(Target::Datanode(victim), Outage::Partition)?;
    site.ledgers[0].start_stale_writer(&keyspace, victim, &mut stale);
    site.world.erase_metadata().await?;
    let (erased_at, other) = (now(), victim % site.world.ids().len() as u64 + 1);
    site.world.bounce(Target::Datanode(other), Outage::Kill).await?;
    site.recover().await?;
    let without_metadata = site.acknowledged(erased_at);
    // The cut-off datanode goes on receiving writes after the recovery.
    sleep(Duration::from_secs(1)).await;
    stale.stop().await;
    writers.stop().await;
    let wrong = site.count_wrong_keys(now()).await?;
    site.world.heal(Target::Datanode(victim), Outage::Partition).await?;
    site.world.wait_for_datanodes().await?;
    let wrong = wrong + site.count_wrong_keys(now()).await?;
    Ok(vec![
        zero("recover_wrong_keys", wrong, "keys"),
        Figure::new("recover_writes_without_metadata", count(without_metadata), "writes"),
    ])
}

/// Starts a command of `datanode storage`.
fn start_command(world: &World, line: &str) -> Process {
    let mut environment =
        s3::datanode_environment(&format!("http://{}", world.storage.server().unwrap_or_default()), LIVE);
    environment.push(("DATANODE_METASRV".to_owned(), world.addrs().join(",")));
    let name = line.split(' ').next().unwrap_or_default();
    Process::start_with(
        None,
        &environment,
        name,
        &binary("datanode"),
        ["storage"].into_iter().chain(line.split(' ')),
        world.directory(),
    )
}

async fn finish_command(mut command: Process) -> Result<(), String> {
    if command.ended(PATIENCE).await.success() { Ok(()) } else { Err(command.log()) }
}

pub async fn backup(site: &mut Site) -> Result<Vec<Figure>, String> {
    let (writers, place) = (site.start_writers().await?, format!("s3://{}/{BACKUPS}", s3::BUCKET));
    site.change_regions().await?;
    let killed = start_command(&site.world, &format!("backup --to {place}"));
    sleep(Duration::from_millis(rand::random_range(100..1_000))).await;
    killed.kill();
    site.change_regions().await?;

    let began = now();
    let mut command = start_command(&site.world, &format!("backup --to {place}"));
    sleep(Duration::from_millis(rand::random_range(100..500))).await;
    // The pause lets collections and a sweep delete objects that the backup has noted.
    command.signal(rustix::process::Signal::STOP);
    site.world.bounce(Target::Datanode(random_node(&site.world)), Outage::Kill).await?;
    site.change_regions().await?;
    finish_command(start_command(&site.world, "sweep --keep 0s --yes")).await?;
    command.signal(rustix::process::Signal::CONT);
    for _ in 0..3 {
        if command.is_running() {
            site.change_regions().await?;
        }
    }
    finish_command(command).await?;
    let during = site.acknowledged(began);
    writers.stop().await;

    fail_all(&mut site.world, Outage::Kill)?;
    site.world.storage.replace("unused", LIVE).await?;
    site.world.erase_metadata().await?;
    finish_command(start_command(&site.world, &format!("restore --from {place}"))).await?;
    heal_all(&mut site.world, Outage::Kill).await?;
    site.recover().await?;
    let wrong = site.count_wrong_keys(began).await?;
    Ok(vec![
        zero("backup_wrong_keys", wrong, "keys"),
        Figure::new("backup_concurrent_writes", count(during), "writes"),
    ])
}

pub async fn rewind(site: &mut Site) -> Result<Vec<Figure>, String> {
    let writers = site.start_writers().await?;
    site.change_regions().await?;
    let copied_at = now();
    fail_all(&mut site.world, Outage::Pause)?;
    // Requests that were sent before the pause still land.
    sleep(Duration::from_millis(300)).await;
    site.world.storage.replace(LIVE, OLDER).await?;
    heal_all(&mut site.world, Outage::Pause).await?;
    site.change_regions().await?;

    // One datanode comes back on the copy. Then all others die, so that it is the only place for their regions.
    let odd = random_node(&site.world);
    site.world.datanodes[odd as usize - 1].storage_place = OLDER;
    site.world.bounce(Target::Datanode(odd), Outage::Kill).await?;
    site.change_regions().await?;
    writers.stop().await;
    site.write_all().await?;
    let mut silent = site.check(now(), SHORT_LIMIT).await?.wrong.len();
    let others: Vec<u64> = site.world.ids().into_iter().filter(|id| *id != odd).collect();
    for id in &others {
        site.world.fail(Target::Datanode(*id), Outage::Kill)?;
        sleep(Duration::from_secs(1)).await;
    }
    silent += site.check(now(), SHORT_LIMIT).await?.wrong.len();

    site.world.fail(Target::Datanode(odd), Outage::Kill)?;
    site.world.datanodes[odd as usize - 1].storage_place = LIVE;
    site.world.storage.replace(OLDER, LIVE).await?;
    heal_all(&mut site.world, Outage::Kill).await?;
    site.world.wait_for_datanodes().await?;
    silent += site.check(now(), SHORT_LIMIT * 2).await?.wrong.len();
    site.recover().await?;
    let wrong = site.count_wrong_keys(copied_at).await?;
    Ok(vec![
        zero("rewind_silent_wrong_reads", silent, "reads"),
        zero("rewind_wrong_keys_after_recover", wrong, "keys"),
    ])
}
