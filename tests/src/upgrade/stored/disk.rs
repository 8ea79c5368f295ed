//! A cluster without etcd, whose power fails: the embedded store, and the directories of three datanodes, two of which share their
//! regions. A region was moved, a datanode restarted, and a migration was under way.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};
use rustix::process::Signal;
use tokio::process::Command;

use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::metactl::run;
use crate::ports::free_port;
use crate::process::Process;
use crate::replica::channel;
use crate::upgrade::user::User;
use crate::wait::eventually;

/// A lease, a failover, and room for a loaded machine.
const LONG: Duration = Duration::from_secs(30);

/// What is in the archive. `puts.txt` has the region, the key and the value of each put that was acknowledged.
const FILES: [&str; 6] = ["embedded", "datanode-1", "datanode-2", "datanode-3", "regions", "puts.txt"];

/// A value that is longer than a line of text.
const BYTES: usize = 3_000;

/// A put that was acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Put {
    /// Its region.
    pub region: u64,
    /// Its key.
    pub key: String,
    /// Its value.
    pub value: String,
}

/// Reads the list of what was acknowledged.
pub fn puts(directory: &Path) -> Vec<Put> {
    let text =
        std::fs::read_to_string(directory.join("puts.txt")).expect("the archive has a list of its puts");
    let read = |line: &str| {
        let mut words = line.split(' ');
        let mut word = || words.next().unwrap_or_default().to_owned();
        Put { region: word().parse().expect("the number of a region"), key: word(), value: word() }
    };
    text.lines().map(read).collect()
}

/// Puts, as soon as the datanode may.
pub async fn put(addr: &str, put: &Put) {
    eventually(LONG, &format!("{addr} takes {} for region {}", put.key, put.region), async || {
        let request = PutRequest {
            region_id: put.region,
            key: put.key.clone().into_bytes(),
            value: put.value.clone().into_bytes(),
        };
        KeyValueClient::new(channel(addr)).put(request).await
    })
    .await;
}

/// What a datanode has under this key.
///
/// # Errors
/// It does not have the region, or does not answer.
pub async fn get(addr: &str, region_id: u64, key: &str) -> Result<Option<String>, tonic::Status> {
    let request = GetRequest { region_id, key: key.as_bytes().to_vec(), ..GetRequest::default() };
    let found = KeyValueClient::new(channel(addr)).get(request).await?.into_inner().value;
    Ok(found.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

/// Packs these files of a directory.
pub async fn pack(archive: &Path, directory: &Path, files: &[&str]) {
    let (archive, top) = (archive.display().to_string(), directory.display().to_string());
    tar(&[&["--sort=name", "--owner=0", "--group=0", "-czf", &archive, "-C", &top][..], files].concat())
        .await;
}

/// Unpacks an archive as if its files had never moved.
pub async fn unpack(archive: &Path, directory: &Path) {
    tar(&["-xzf", &archive.display().to_string(), "-C", &directory.display().to_string()]).await;
    for storage in ["regions/storage", "datanode-3/regions/storage"] {
        restamp(&directory.join(storage));
    }
    // Since ec2f32e, a bucket names its own place.
    let bucket = directory.canonicalize().expect("the directory exists").join("regions");
    for file in bucket.join("homes").read_dir().into_iter().flatten().flatten() {
        let mut home: serde_json::Value =
            serde_json::from_slice(&std::fs::read(file.path()).expect("a file")).expect("JSON");
        home["places"][0] = format!("file://{}", bucket.display()).into();
        std::fs::write(file.path(), home.to_string()).expect("the file is writable");
    }
}

/// Since 4e1560b, a storage's identity file names its own inode and creation time, so that a datanode can detect a copy. Replaces
/// both with those of the unpacked file, in the released format.
fn restamp(file: &Path) {
    let Ok(text) = std::fs::read_to_string(file) else { return };
    let [id, _stamp] = text.lines().collect::<Vec<_>>()[..] else { return };
    let metadata = file.metadata().expect("the file exists");
    let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    let stamped = format!("{id}\n{}-{}\n", metadata.ino(), born.unwrap_or_default().as_nanos());
    std::fs::write(file, stamped).expect("the file is writable");
}

async fn tar(arguments: &[&str]) {
    let mut command = Command::new("tar");
    command.args(arguments).stdin(Stdio::null());
    let said = run(command).await;
    assert_eq!(said.code, 0, "tar {arguments:?}: {said:?}");
}

/// Writes the archive.
pub async fn write(programs: &Programs, archive: &Path) {
    let builder = Cluster::builder().etcd(0).datanodes(2).timing("2s", "2s", "200ms");
    let mut cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let third = format!("127.0.0.1:{}", free_port());
    let metasrv = cluster.addrs().join(",");
    // Without a shared directory: its regions are in its own.
    let arguments =
        ["run", "--node-id", "3", "--metasrv", &metasrv, "--grpc-addr", &third, "--data", "datanode-3"];
    let directory = cluster.directory().to_owned();
    let alone = Process::start("datanode-3", &programs.path("datanode"), arguments, &directory);
    cluster.connected(&[1, 2, 3]).await;
    // Keeps the regions where they are put. Versions without this command do not balance.
    let user = User::new(programs, &cluster.addrs());
    user.attempt("balance advise").await;
    let mut regions = Vec::new();
    for node in 1..=3 {
        regions.extend(cluster.create_regions(2, Some(node)).await);
    }
    let mut acknowledged = Vec::new();
    let mut addrs: Vec<(u64, String)> =
        regions.iter().map(|region| (region.region_id, region.node_addr.clone())).collect();
    write_all(&addrs, "a", &mut acknowledged).await;
    // A region that went to the other node, and processes that began anew: each left a segment of its own.
    let moved = format!("region migrate {} --to 2 --wait", addrs[0].0);
    user.metactl(&moved).await;
    addrs[0].1 = cluster.datanode(2).addr();
    write_all(&addrs, "b", &mut acknowledged).await;
    cluster.datanode(2).process.take().expect("it runs").kill();
    cluster.start_datanode(2);
    write_all(&addrs, "c", &mut acknowledged).await;
    user.metactl("node cordon 3 --reason its-disk-is-old").await;
    // The target stands still, and so does the migration. Then the power fails, everywhere at once.
    cluster.datanode(1).process().signal(Signal::STOP);
    user.metactl(&format!("region migrate {} --to 1", addrs[2].0)).await;
    for replica in &mut cluster.replicas {
        replica.kill();
    }
    alone.kill();
    cluster.datanodes.clear();
    let mut list = String::new();
    for Put { region, key, value } in &acknowledged {
        let _ = writeln!(list, "{region} {key} {value}");
    }
    std::fs::write(directory.join("puts.txt"), list).expect("the directory is writable");
    pack(archive, &directory, &FILES).await;
}

async fn write_all(addrs: &[(u64, String)], key: &str, acknowledged: &mut Vec<Put>) {
    for (region, addr) in addrs {
        for (key, value) in
            [(key.to_owned(), format!("{key}-of-{region}")), (format!("{key}-long"), key.repeat(BYTES))]
        {
            let one = Put { region: *region, key, value };
            put(addr, &one).await;
            acknowledged.push(one);
        }
    }
}
