//! `make bench ARGS="--only object"`: real datanodes on a real S3 server, each figure beside its control.

mod backups;

use std::time::Duration;

use datanode_object::object_store::{ObjectMeta, ObjectStoreExt as _};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metasrv_proto::admin::{MergeRequest, MigrateRegionRequest, SetBalanceRequest, SplitRequest};
use rand::Rng as _;
use slatedb::Db;
use tokio::time::sleep;

use crate::rate::median;
use crate::{Goal, count, judge, millis};
use metasrv_tests::figures::Figures;
use metasrv_tests::object::client::{Keyspace, Writers};
use metasrv_tests::object::s3::{self, S3Server};
use metasrv_tests::object::setup::{LATENCY, Setup, key, orderly_stop};
use metasrv_tests::proxy::Proxy;
use metasrv_tests::wait::{eventually, now, reach};

const MIB: u64 = 1 << 20;

/// The size of the values that fill regions, and the number of concurrent puts that do so.
const VALUE_BYTES: u64 = 32 << 10;
const LOADERS: usize = 256;

const WRITERS: usize = 64;

/// The longest wait for background work.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(900);

/// The sizes of a run.
#[derive(Clone, Copy)]
struct Size {
    rounds: usize,
    puts_per_writer: u32,
    /// The size of the large region.
    region_mib: u64,
    /// The data that is written to the large region just before each kill or split, so that its log is not empty.
    recent_mib: u64,
    resident_mib: u64,
    /// The size of the storage that is backed up.
    backup_mib: u64,
    idle_regions: u32,
    /// A whole period of the engine's polls.
    idle_window: Duration,
    stopped_regions: u32,
    gc_delay: Duration,
}

const FULL: Size = Size {
    rounds: 5,
    puts_per_writer: 100,
    region_mib: 1_024,
    recent_mib: 8,
    resident_mib: 4_096,
    backup_mib: 256,
    idle_regions: 1_000,
    idle_window: Duration::from_secs(300),
    stopped_regions: 100,
    gc_delay: Duration::from_secs(10),
};

const QUICK: Size = Size {
    rounds: 1,
    puts_per_writer: 12,
    region_mib: 2,
    recent_mib: 1,
    resident_mib: 4,
    backup_mib: 4,
    idle_regions: 8,
    idle_window: Duration::from_secs(2),
    stopped_regions: 8,
    gc_delay: Duration::from_secs(3),
};

/// Switches balancing off, so that the only moves are the measured ones.
async fn disable_balancing(setup: &Setup) -> Result<(), String> {
    let request = SetBalanceRequest { mode: "off".to_owned(), reason: "bench".to_owned() };
    setup.client.operations().set_balance(request).await.map(drop).map_err(|error| error.to_string())
}

/// Waits until the datanodes have written and deleted nothing for `length`, apart from their storage checks.
async fn quiet_for(setup: &Setup, length: Duration) {
    let mut writes = setup.proxy.writes();
    let mut last = (list_data(setup).await, now());
    eventually(SETTLE_TIMEOUT, "background work has ended", async || {
        if std::mem::replace(&mut writes, setup.proxy.writes()) != writes {
            let objects = list_data(setup).await;
            if objects != last.0 {
                last = (objects, now());
            }
        }
        if now().since(last.1) >= length { Ok(()) } else { Err("it goes on") }
    })
    .await;
}

/// Lists all objects other than the storage checks and the marks that a datanode refreshes.
async fn list_data(setup: &Setup) -> Vec<ObjectMeta> {
    let mut objects: Vec<ObjectMeta> = setup.store.list(None).try_collect().await.expect("a listing");
    objects.retain(|object| !object.location.as_ref().starts_with("scratch/"));
    objects
}

async fn await_procedures(setup: &Setup) -> Result<(), String> {
    reach("no procedure runs", async || {
        let listed = setup.client.operations().procedures().await.map_err(|error| error.to_string())?;
        listed.procedures.first().map_or(Ok(()), |procedure| Err(format!("{procedure:?}")))
    })
    .await
}

/// Measures all figures.
///
/// # Errors
/// A step failed, or an acknowledged put was lost.
pub async fn run(figures: &mut Figures) -> Result<(), String> {
    if s3::is_missing() {
        return Ok(());
    }
    let size = if figures.of_a_quick_run { QUICK } else { FULL };
    let directory =
        tempfile::Builder::new().prefix("metasrv-bench-").tempdir().map_err(|error| error.to_string())?;
    let server = S3Server::start(directory.path()).await;
    let idle = IdleRegions::start(&server, size).await?;
    // Counting idle requests takes five minutes and no processor, so it runs beside the rest.
    let (idle, rest) = tokio::join!(idle.count(size), async {
        puts(&server, size, figures).await?;
        backups::run(&server, size, figures).await?;
        orderly_stop_figures(&server, size, figures).await?;
        large_region(&server, size, figures).await?;
        resident(&server, size, figures).await
    });
    rest?;
    println!(
        "Requests of {} idle regions with one key each, including their datanode's storage checks, and of an idle SlateDB with its defaults:",
        size.idle_regions
    );
    figures.add("object_idle_requests_per_bare_engine_hour", idle.1, "1/h");
    judge(figures, "object_idle_requests_per_region_hour", idle.0, "1/h", Goal::AtMost(30.0));
    Ok(())
}

fn keys_in(mib: u64) -> u64 {
    mib * MIB / VALUE_BYTES
}

/// Writes `mib` of random values, in an order that jumps through the keys.
async fn fill(keyspace: &Keyspace, mib: u64) -> Result<(), String> {
    let mut value = vec![0; VALUE_BYTES as usize];
    rand::rng().fill_bytes(&mut value);
    let (keys, value) = (keys_in(mib), &value);
    // The number of keys is a power of two, so an odd stride visits each once.
    let put = async |number: u64| keyspace.put(&key(number * 40_503 % keys), value).await;
    stream::iter(0..keys).map(put).buffer_unordered(LOADERS).try_collect().await
}

async fn bare_engine(endpoint: &str, prefix: &str) -> Result<Db, String> {
    let store = s3::location(endpoint, prefix).store().map_err(|error| error.to_string())?;
    Db::open("db", store).await.map_err(|error| error.to_string())
}

/// Returns the puts a second of [`WRITERS`] sequential writers. The first ten puts of each are a warm-up.
async fn put_rate(size: Size, put: impl AsyncFn(String) -> Result<(), String>) -> Result<f64, String> {
    const WARM_UP: u32 = 10;
    let writer = async |writer: usize| {
        let mut began = now();
        for number in 0..size.puts_per_writer {
            if number == WARM_UP {
                began = now();
            }
            put(format!("{writer}-{number}")).await?;
        }
        Ok(f64::from(size.puts_per_writer - WARM_UP) / now().since(began).as_secs_f64())
    };
    join_all((0..WRITERS).map(writer)).await.into_iter().sum()
}

async fn puts(server: &S3Server, size: Size, figures: &mut Figures) -> Result<(), String> {
    println!(
        "Durable puts of 100 bytes from {WRITERS} writers to one region, with {LATENCY:?} added to each request:"
    );
    let setup = Setup::start(server, "puts", &[]).await;
    let (keyspace, db) =
        (setup.keyspace("puts", []).await?, bare_engine(&setup.proxy.endpoint(), "bare").await?);
    setup.proxy.set_delay(LATENCY);
    let (value, mut rounds, mut lone_rounds) = ([b'v'; 100], Vec::new(), Vec::new());
    for _ in 0..size.rounds {
        let ours = put_rate(size, async |key| keyspace.put(&key, &value).await).await?;
        let durable_put = async |key: String| db.put(key, value).await?.await_durable().await;
        lone_rounds.push(lone_put(&setup, &keyspace, size).await?);
        let bare =
            put_rate(size, async |key| durable_put(key).await.map_err(|error| error.to_string())).await?;
        println!("  {ours:.0} puts a second through gRPC, {bare:.0} on SlateDB with its defaults");
        rounds.push((ours, bare));
    }
    db.close().await.map_err(|error| error.to_string())?;
    compare(
        figures,
        ["object_puts_per_s", "object_bare_engine_puts_per_s", "object_puts_vs_bare_engine"],
        "1/s",
        &rounds,
        Goal::AtLeast(1.0),
    );
    println!("The puts of one writer without a pause, and plain PUT requests to the bucket:");
    let names = ["object_lone_put_ms", "object_one_request_ms", "object_lone_put_vs_one_request"];
    compare(figures, names, "ms", &lone_rounds, Goal::AtMost(1.3));
    Ok(())
}

/// Returns the median milliseconds of a lone writer's put, and of one request through the same proxy.
async fn lone_put(setup: &Setup, keyspace: &Keyspace, size: Size) -> Result<(f64, f64), String> {
    let store =
        s3::location(&setup.proxy.endpoint(), "requests").store().map_err(|error| error.to_string())?;
    let (mut puts, mut requests) = (Vec::new(), Vec::new());
    for number in 0..size.puts_per_writer {
        let began = now();
        keyspace.put(&key(number.into()), &[b'v'; 100]).await?;
        puts.push(now().since(began).as_secs_f64() * 1e3);
    }
    for number in 0..size.puts_per_writer {
        let began = now();
        store
            .put(&key(number.into()).into(), vec![b'v'; 100].into())
            .await
            .map_err(|error| error.to_string())?;
        requests.push(now().since(began).as_secs_f64() * 1e3);
    }
    Ok((median(puts), median(requests)))
}

/// Adds the medians of a measurement, of its control, and of their ratio.
fn compare(
    figures: &mut Figures,
    [name, control, ratio]: [&str; 3],
    unit: &str,
    rounds: &[(f64, f64)],
    goal: Goal,
) {
    figures.add(name, median(rounds.iter().map(|round| round.0)).round(), unit);
    figures.add(control, median(rounds.iter().map(|round| round.1)).round(), unit);
    judge(figures, ratio, median(rounds.iter().map(|round| round.0 / round.1)), "x", goal);
}

async fn orderly_stop_figures(server: &S3Server, size: Size, figures: &mut Figures) -> Result<(), String> {
    println!(
        "SIGTERM to a datanode with {} regions, with {LATENCY:?} added to each request:",
        size.stopped_regions
    );
    let (moved, took) = orderly_stop(server, size.stopped_regions, &[]).await?;
    figures.add("object_orderly_stop_ms", millis(took), "ms");
    judge(
        figures,
        "object_orderly_stop_moved",
        count(moved as u64),
        "regions",
        Goal::AtLeast(size.stopped_regions.into()),
    );
    Ok(())
}

async fn large_region(server: &S3Server, size: Size, figures: &mut Figures) -> Result<(), String> {
    let gc_delay = format!("{:?}", size.gc_delay);
    let mut setup = Setup::start(server, "large", &[("--gc-delay", &gc_delay)]).await;
    disable_balancing(&setup).await?;
    let large = setup.keyspace("large", []).await?;
    println!(
        "One region of {} MiB that is overwritten three times, with --gc-delay {gc_delay}:",
        size.region_mib
    );
    let began = now();
    for _ in 0..4 {
        fill(&large, size.region_mib).await?;
    }
    figures.add(
        "object_load_mib_per_s",
        (count(4 * size.region_mib) / now().since(began).as_secs_f64()).round(),
        "MiB/s",
    );
    // Background work waits up to ten seconds for a region to become idle.
    quiet_for(&setup, size.gc_delay.max(Duration::from_secs(10)) + Duration::from_secs(3)).await;
    let live = keys_in(size.region_mib) * (VALUE_BYTES + key(0).len() as u64);
    judge(
        figures,
        "object_stored_over_live",
        count(server.stored_bytes("large").await) / count(live),
        "x",
        Goal::AtMost(1.5),
    );

    let small = setup.keyspace("small", []).await?;
    small.put(&key(0), b"v").await?;
    setup.grow().await;
    println!(
        "The longest wait of a writer, with {LATENCY:?} added to each request. The large region has {} MiB in its log:",
        size.recent_mib
    );
    let names = ["object_failover_1gib_ms", "object_failover_empty_ms", "object_failover_1gib_vs_empty"];
    compare(figures, names, "ms", &failovers(&mut setup, size, &large, &small).await?, Goal::AtMost(2.0));
    let mut splits = Vec::new();
    for _ in 0..size.rounds {
        let pauses = (
            split(&setup, size, "large", &large, size.recent_mib).await?,
            split(&setup, size, "small", &small, 0).await?,
        );
        println!("  split: {} ms with {} MiB, {} ms with one key", pauses.0.0, size.region_mib, pauses.1.0);
        splits.push(pauses);
    }
    let rounds: Vec<_> = splits.iter().map(|(large, small)| (large.0, small.0)).collect();
    compare(
        figures,
        ["object_split_1gib_ms", "object_split_empty_ms", "object_split_1gib_vs_empty"],
        "ms",
        &rounds,
        Goal::AtMost(2.0),
    );
    figures.add("object_merge_1gib_ms", median(splits.iter().map(|(large, _)| large.1)), "ms");
    let moves: Vec<f64> =
        stream::iter(0..size.rounds).then(|_| migration(&setup, &large)).try_collect().await?;
    figures.add("object_move_1gib_ms", median(moves), "ms");
    Ok(())
}

/// Runs `change` under two writers, one at each end of the keys. Returns their longest wait in milliseconds.
async fn pause_of(
    keyspace: &Keyspace,
    change: impl Future<Output = Result<(), String>>,
) -> Result<f64, String> {
    let writers = Writers::start(keyspace, ["a", "z"]);
    writers.progress().await?;
    change.await?;
    // A put may still be acknowledged before the change takes effect.
    let first = writers.progress().await?;
    let pause = first.max(writers.progress().await?);
    match writers.finish().await? {
        (_, lost) if lost.is_empty() => Ok(millis(pause)),
        (_, lost) => Err(format!("acknowledged puts were lost: {lost:?}")),
    }
}

async fn migrate(setup: &Setup, keyspace: &Keyspace) -> Result<(), String> {
    let request = MigrateRegionRequest {
        region_id: keyspace.locate("a").region_id,
        to_node: None,
        reason: "bench".to_owned(),
    };
    setup.client.operations().migrate_region(request).await.map_err(|error| error.to_string())?;
    await_procedures(setup).await
}

async fn migration(setup: &Setup, keyspace: &Keyspace) -> Result<f64, String> {
    pause_of(keyspace, migrate(setup, keyspace)).await
}

/// Returns the pauses of the large and of the small region after a kill, in each round.
async fn failovers(
    setup: &mut Setup,
    size: Size,
    large: &Keyspace,
    small: &Keyspace,
) -> Result<Vec<(f64, f64)>, String> {
    let mut rounds = Vec::new();
    for _ in 0..size.rounds {
        let pauses =
            (failover(setup, large, small, size.recent_mib).await?, failover(setup, small, large, 0).await?);
        println!("  kill: {} ms with {} MiB, {} ms with one key", pauses.0, size.region_mib, pauses.1);
        rounds.push(pauses);
    }
    Ok(rounds)
}

/// Kills the datanode of `measured`, which must not also have `other`.
async fn failover(
    setup: &mut Setup,
    measured: &Keyspace,
    other: &Keyspace,
    recent_mib: u64,
) -> Result<f64, String> {
    setup.proxy.set_delay(LATENCY);
    let victim = measured.locate("a").node_id;
    if other.locate("a").node_id == victim {
        migrate(setup, other).await?;
    }
    fill(measured, recent_mib).await?;
    let process = setup.cluster.datanode(victim).process.take().ok_or("the datanode does not run")?;
    let kill = async {
        process.kill();
        Ok(())
    };
    let pause = pause_of(measured, kill).await?;
    setup.cluster.start_datanode(victim);
    setup.cluster.connected(&[1, 2, 3]).await;
    quiet_for(setup, Duration::from_secs(3)).await;
    Ok(pause)
}

/// Splits a keyspace in the middle and merges it again. Returns both pauses.
async fn split(
    setup: &Setup,
    size: Size,
    name: &str,
    keyspace: &Keyspace,
    recent_mib: u64,
) -> Result<(f64, f64), String> {
    let (keyspaces, at) = (setup.client.keyspaces(), key(keys_in(size.region_mib) / 2).into_bytes());
    fill(keyspace, recent_mib).await?;
    let request = SplitRequest { keyspace: name.to_owned(), at: at.clone(), ..Default::default() };
    let split = pause_of(keyspace, async {
        keyspaces.split(request).await.map(drop).map_err(|error| error.to_string())
    })
    .await?;
    let request = MergeRequest { keyspace: name.to_owned(), at, ..Default::default() };
    let merge = reach("the regions merge", async || {
        keyspaces.merge(request.clone()).await.map(drop).map_err(|error| error.to_string())
    });
    let merge = pause_of(keyspace, merge).await?;
    // The next round starts with a compacted region, as the first one did.
    setup.proxy.set_delay(Duration::ZERO);
    quiet_for(setup, size.gc_delay + Duration::from_secs(1)).await;
    setup.proxy.set_delay(LATENCY);
    Ok((split, merge))
}

async fn resident(server: &S3Server, size: Size, figures: &mut Figures) -> Result<(), String> {
    println!(
        "The peak memory of a datanode with default settings that stores {} MiB in four regions, and reads a quarter:",
        size.resident_mib
    );
    let mut setup = Setup::start(server, "resident", &[]).await;
    let keys = keys_in(size.resident_mib);
    let keyspace = setup.keyspace("resident", (1..4).map(|quarter| key(keys / 4 * quarter))).await?;
    figures.add(
        "object_resident_mib_empty",
        count(setup.cluster.datanode(1).process().peak_bytes() / MIB),
        "MiB",
    );
    fill(&keyspace, size.resident_mib).await?;
    let read = async |number: u64| {
        keyspace.get(&key(number * 4)).await?.map(drop).ok_or_else(|| format!("{} was lost", key(number * 4)))
    };
    stream::iter(0..keys / 4).map(read).buffer_unordered(WRITERS).try_collect::<()>().await?;
    quiet_for(&setup, size.gc_delay).await;
    let peak = setup.cluster.datanode(1).process().peak_bytes();
    judge(figures, "object_resident_mib_at_4gib", count(peak / MIB), "MiB", Goal::AtMost(768.0));
    Ok(())
}

struct IdleRegions {
    setup: Setup,
    bare: (Proxy, Db),
}

impl IdleRegions {
    async fn start(server: &S3Server, size: Size) -> Result<IdleRegions, String> {
        let setup = Setup::start(server, "idle", &[]).await;
        let keys: Vec<String> = (0..size.idle_regions.into()).map(key).collect();
        let keyspace = setup.keyspace("idle", keys.iter().skip(1).cloned()).await?;
        stream::iter(&keys)
            .map(|key| keyspace.put(key, b"v"))
            .buffer_unordered(16)
            .try_collect::<()>()
            .await?;
        let proxy = Proxy::start(server.addr()).await;
        let db = bare_engine(&proxy.endpoint(), "bare-idle").await?;
        sleep(Duration::from_secs(1)).await;
        Ok(IdleRegions { setup, bare: (proxy, db) })
    }

    /// Returns the requests an hour of one region, and of the bare engine.
    async fn count(self, size: Size) -> (f64, f64) {
        let (before, began) = ((self.setup.proxy.requests(), self.bare.0.requests()), now());
        sleep(size.idle_window).await;
        let hours = now().since(began).as_secs_f64() / 3_600.0;
        let ours = count(self.setup.proxy.requests() - before.0) / f64::from(size.idle_regions) / hours;
        let bare = count(self.bare.0.requests() - before.1) / hours;
        // The figures are already counted.
        let _ = self.bare.1.close().await;
        (ours, bare.round())
    }
}
