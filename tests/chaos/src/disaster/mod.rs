//! `make chaos FAULT=disaster-…`: etcd is erased, the bucket is erased, or the storage is replaced by an older copy.
//!
//! Four datanodes serve a range and a hash keyspace. Writers overwrite and delete keys in each, while random
//! regions split, merge and move. Each recovery waits until `metactl status` offers it, and is one run of
//! `metactl recover --yes`.
//!
//! - `disaster-recover`: one datanode is cut off and keeps writing. etcd and the replicas are erased, and another datanode
//!   restarts.
//! - `disaster-backup`: one backup is killed. The next is paused across a kill, more changes and a sweep. The bucket and etcd
//!   are erased, and the backup is restored.
//! - `disaster-rewind`: one datanode restarts on an older copy, and the others die. Then the copy replaces the directory or
//!   bucket.
//!
//! The run fails if a key is *wrong* after the recovery: it cannot be read, or lacks its last acknowledged write. After a
//! backup or a rewind, only the writes from before the copy count. Until the recovery from a rewind, a read may fail, but must
//! not return a wrong value (`rewind_silent_wrong_reads`).

mod rounds;
mod site;

use metasrv_tests::figures::Figures;
use metasrv_tests::wait::now;

use self::site::Site;
use crate::order::{Kind as _, Order, Scale, faults};
use crate::report::{Figure, Summary};
use crate::storage::StorageKind;

faults! {
    /// A loss of the metadata or of the storage.
    Disaster {
        /// etcd and all replicas are erased while one datanode is cut off and writes.
        Recover("disaster-recover", 2),
        /// A backup is taken under faults, and then the bucket and etcd are erased.
        Backup("disaster-backup", 2),
        /// An older copy replaces the storage of one datanode, and then that of all.
        Rewind("disaster-rewind", 2),
    }
    const FULL: Scale = Scale { nodes: 4, regions: 2 };
    const QUICK: Scale = Scale { nodes: 4, regions: 1 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Directory, StorageKind::S3, StorageKind::Postgres];
    const IS_VERIFIED: bool = false;

    fn supports(self, storage: StorageKind) -> bool {
        match self {
            Disaster::Recover => true,
            Disaster::Backup => storage == StorageKind::S3,
            Disaster::Rewind => storage != StorageKind::Postgres,
        }
    }
}

/// Runs all rounds and prints their figures. Returns the figures, and whether each round recovered without a wrong key.
pub async fn run(order: &Order<Disaster>) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    for &fault in &order.faults {
        for &storage in order.storages.iter().filter(|storage| fault.supports(**storage)) {
            let rounds = order.rounds_of(fault);
            for number in 1..=rounds {
                let (began, round) = (now(), format!("{} {number}/{rounds} on {storage}", fault.name()));
                match run_round(fault, storage, order).await {
                    Ok((figures, work)) => {
                        println!("{round}: {:.0?}, {work}", now().since(began));
                        has_passed &= !figures.iter().any(Figure::fails);
                        figures.into_iter().for_each(|figure| summary.add(storage, figure));
                    }
                    Err(why) => {
                        eprintln!("error: {round}: {why}");
                        has_passed = false;
                    }
                }
            }
        }
    }
    let figures = summary.print();
    println!("disaster {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// Returns the figures, and a description of the work that preceded them.
async fn run_round(
    fault: Disaster,
    storage: StorageKind,
    order: &Order<Disaster>,
) -> Result<(Vec<Figure>, String), String> {
    let mut site =
        Site::start(storage, order.scale(), fault == Disaster::Recover, order.options.quick).await?;
    let figures = match fault {
        Disaster::Recover => rounds::recover(&mut site).await,
        Disaster::Backup => rounds::backup(&mut site).await,
        Disaster::Rewind => rounds::rewind(&mut site).await,
    };
    let figures = site.world.explain(figures).await?;
    if order.options.keep || figures.iter().any(Figure::fails) {
        println!("logs are kept in {}", site.world.keep_logs().await);
    }
    Ok((figures, site.describe_work()))
}
