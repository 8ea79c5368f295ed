//! `make chaos FAULT=mixed`: clients put, get and scan while many kinds of faults overlap.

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
        || !options.only.is_empty()
        || !options.with.is_empty();
    if has_flags && Mixed::select(&options.fault).is_empty() {
        return Err("--seed, --no-followers, --only and --with apply only to --fault mixed".to_owned());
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
