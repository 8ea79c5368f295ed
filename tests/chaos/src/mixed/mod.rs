//! `make chaos FAULT=mixed`: clients put, get and scan while many kinds of faults overlap.
//!
//! In each round, 48 clients run for 36 s, on six datanodes and two keyspaces with followers. Every fourth client tries an
//! outdated route first, so that requests reach replaced datanodes. [`faults::LANES`] lists the kinds of faults. A datanode
//! exits if it starts while its bucket is down, so use `--only` to leave out the kills of datanodes when you select `storage-`
//! on S3.
//!
//! Every kind of fault must take effect at least once, two faults must overlap, and a round must average 10,000 operations.
//! After the faults, every key must be writable, and the round must pass the [`crate::check`].
//!
//! On PostgreSQL, each round runs with a synchronous standby, and again with an asynchronous one. Each put also deposits 1, and
//! `mixed_wrong_balances` counts the keys whose balance is not the sum of their stored deposits. The asynchronous standby may
//! lose acknowledged puts, so the histories of those rounds cannot fail the run.

pub mod faults;
mod injector;
pub mod run;
pub mod schedule;

use crate::order::{Kind as _, Options, Scale, faults};
use crate::storage::StorageKind;

faults! {
    /// The only value of `FAULT=` that selects this run. `--only` and `--with` select its kinds of faults.
    Mixed {
        /// All kinds of faults, on a schedule that is drawn from a seed.
        Mixed("mixed", 5),
    }
    const FULL: Scale = Scale { nodes: 6, regions: 2 };
    const QUICK: Scale = Self::FULL;
}

/// Checks the flags that only this run takes.
pub fn check_options(options: &Options) -> Result<(), String> {
    let has_flags = options.seed.is_some()
        || options.no_followers
        || options.leases
        || !options.only.is_empty()
        || !options.with.is_empty();
    if has_flags && Mixed::select(&options.fault).is_empty() {
        return Err(
            "--seed, --no-followers, --leases, --only and --with apply only to --fault mixed".to_owned()
        );
    }
    let is_postgres = options.storage == Some(StorageKind::Postgres);
    if options.standby.is_some() && (!is_postgres || Mixed::select(&options.fault).is_empty()) {
        return Err("--standby applies only to --fault mixed --storage postgres".to_owned());
    }
    let all = schedule::kinds(&Options { only: vec![String::new()], ..Options::default() });
    for prefix in options.only.iter().chain(&options.with) {
        if !all.iter().any(|kind| kind.starts_with(prefix)) {
            return Err(format!("no kind of fault begins with {prefix:?}; there are {}", all.join(", ")));
        }
    }
    if !is_postgres && schedule::needs_standby(options) {
        return Err("the faults that begin with database- need --storage postgres".to_owned());
    }
    let lanes = faults::LANES.iter().filter(|lane| lane.needs_storage_server);
    match lanes.flat_map(|lane| schedule::selected(lane, options)).map(|fault| fault.kind).next() {
        Some(kind) if options.storage.unwrap_or_default() == StorageKind::Directory => {
            Err(format!("{kind} needs a storage with a server; add --storage s3 or --storage postgres"))
        }
        _ => Ok(()),
    }
}
