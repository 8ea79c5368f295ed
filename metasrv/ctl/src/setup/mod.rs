//! Writes and installs bundles: `metactl init`, `host`, `cert issue`, `cert renew` and `install`.
//!
//! `cluster.toml` describes a cluster ([`plan`]). Every command but `install` changes that description offline, and
//! derives all bundles from it ([`directory`]). `install` makes one machine match one bundle, and can be repeated.
//! docs/reference/formats.md lists the files.

mod changes;
mod directory;
pub(crate) mod files;
pub(crate) mod host_name;
mod init;
mod install;
mod manifest;
pub(crate) mod plan;
mod settings;

pub use changes::{change_hosts, issue, renew};
pub use init::init;
pub use install::install;
pub use plan::{Role, Service};

use crate::exit::{Exit, Failure};

fn usage_error(what: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, what)
}

fn refusal(what: impl Into<String>, advice: impl Into<String>) -> Failure {
    Failure::new(Exit::Refused, what).with_advice(advice)
}
