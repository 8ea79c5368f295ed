//! Read-only explanations of the cluster's health and of single regions.

pub mod assessment;
pub mod causes;
pub mod explain;
mod faults;
pub mod holds;
mod impairment;
pub mod keyspace_health;
mod quarantine;
mod targets;
mod wording;
