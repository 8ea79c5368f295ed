//! The command line, and the faults, storages and rounds that it selects.

use metasrv_tests::shard::replication::Standby;

use crate::status::PlantedStatus;
use crate::storage::StorageKind;

/// The command line of `chaos`.
#[derive(Clone, Default, Debug, clap::Parser)]
#[command(about = "Inject real faults, check safety, and measure the pauses")]
pub struct Options {
    /// A fault, or a prefix such as `leader-`, `etcd-`, `region-`, `keyspace-`, `fleet-`, `follower-`, `disaster-`, `contain-`, `sidecar-` or `heal-`; or `mixed` [default: all]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub fault: String,
    /// Rounds of each fault
    #[arg(long)]
    pub rounds: Option<usize>,
    /// Use a small cluster and one round, to check that the run works
    #[arg(long)]
    pub quick: bool,
    /// Write the reports in target/figures even after a partial run
    #[arg(long)]
    pub write: bool,
    /// The storage of the datanodes [default: depends on the fault]
    #[arg(long)]
    pub storage: Option<StorageKind>,
    /// Keep the histories and logs of passing rounds too
    #[arg(long)]
    pub keep: bool,
    /// Undo one acknowledged put in the storage. The run must then fail
    #[arg(long)]
    pub plant_lost_write: bool,
    /// Replace the result of `metactl status`. A full run must then fail
    #[arg(long)]
    pub plant_status: Option<PlantedStatus>,
    /// For `mixed`: the seed of the first round's schedule [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// For `mixed`: run without followers and follower reads
    #[arg(long)]
    pub no_followers: bool,
    /// For `mixed`: keep the storage on leases
    #[arg(long)]
    pub leases: bool,
    /// For `mixed`: inject only the kinds of faults with these prefixes
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    pub only: Vec<String>,
    /// For `mixed`: also inject the kinds of faults with these prefixes, such as `storage-`
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    pub with: Vec<String>,
    /// For `mixed` on PostgreSQL: the mode of the standby [default: each round runs with both]
    #[arg(long)]
    pub standby: Option<Standby>,
}

/// The size of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scale {
    /// Number of datanodes.
    pub nodes: u64,
    /// Number of regions on each datanode.
    pub regions: u32,
}

/// The faults of one run. Define them with `faults!`.
pub trait Kind: Copy + PartialEq + 'static {
    /// All faults, in the order in which they run.
    const ALL: &'static [Self];
    /// The size of the measured cluster.
    const FULL: Scale;
    /// The size with `--quick`.
    const QUICK: Scale;
    /// The storages to run on without `--storage`.
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Directory];
    /// Whether the run needs network namespaces, and therefore root.
    const IS_ISOLATED: bool = true;
    /// Whether the run records a history and ends with [`crate::check::verify`].
    const IS_VERIFIED: bool = true;

    /// Returns the name that `FAULT=` takes.
    fn name(self) -> &'static str;

    /// Returns the default number of rounds.
    fn rounds(self) -> usize;

    /// Returns whether the fault can run on a storage.
    fn supports(self, _: StorageKind) -> bool {
        true
    }

    /// Returns the fault with this name, or else all whose name begins with it.
    fn select(name: &str) -> Vec<Self> {
        let is_exact = Self::ALL.iter().any(|fault| fault.name() == name);
        let is_selected =
            |fault: &Self| if is_exact { fault.name() == name } else { fault.name().starts_with(name) };
        Self::ALL.iter().copied().filter(is_selected).collect()
    }
}

/// Defines an enum of faults, each with its name and its default number of rounds. The other items of [`Kind`] follow the enum.
macro_rules! faults {
    ($(#[$doc:meta])* $type:ident { $($(#[$about:meta])* $fault:ident($name:literal, $rounds:literal),)* } $($item:tt)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $type { $($(#[$about])* $fault,)* }

        impl $crate::order::Kind for $type {
            const ALL: &'static [$type] = &[$($type::$fault,)*];

            fn name(self) -> &'static str {
                match self { $($type::$fault => $name,)* }
            }

            fn rounds(self) -> usize {
                match self { $($type::$fault => $rounds,)* }
            }

            $($item)*
        }
    };
}
pub(crate) use faults;

/// The part of the command line that concerns one run.
#[derive(Clone, Debug)]
pub struct Order<F> {
    /// The selected faults.
    pub faults: Vec<F>,
    /// The storages to run them on.
    pub storages: Vec<StorageKind>,
    /// The command line.
    pub options: Options,
}

impl<F: Kind> Order<F> {
    /// Selects the faults and storages. A storage that a fault does not support is an error, unless all faults are selected.
    pub fn new(options: &Options) -> Result<Order<F>, String> {
        let faults = F::select(&options.fault);
        let unsupported = |storage| faults.iter().find(|fault| !fault.supports(storage));
        let storages = match options.storage.map(|storage| (storage, unsupported(storage))) {
            Some((storage, None)) => vec![storage],
            Some((storage, Some(fault))) if !options.fault.is_empty() => {
                let usual =
                    F::DEFAULT_STORAGES.iter().find(|usual| fault.supports(**usual)).unwrap_or(&storage);
                return Err(format!("{} does not run on {storage}; use --storage {usual}", fault.name()));
            }
            _ => F::DEFAULT_STORAGES.to_vec(),
        };
        match faults.first().filter(|_| options.plant_lost_write && !F::IS_VERIFIED) {
            Some(fault) => {
                Err(format!("--plant-lost-write does not apply to {}; use --fault mixed", fault.name()))
            }
            None => Ok(Order { faults, storages, options: options.clone() }),
        }
    }

    /// Returns the number of rounds of a fault.
    pub fn rounds_of(&self, fault: F) -> usize {
        self.options.rounds.unwrap_or(if self.options.quick { 1 } else { fault.rounds() })
    }

    /// Returns the size of the cluster.
    pub fn scale(&self) -> Scale {
        if self.options.quick { F::QUICK } else { F::FULL }
    }
}
