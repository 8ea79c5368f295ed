//! What `metactl` and the web console say of a cluster: the verdict, the JSON objects and the tables, made of the answers of replicas.
//!
//! Both use this code, so they cannot disagree. Nothing here asks a replica. The names of JSON fields are a contract: docs/metactl-json.md.

pub mod dry_run;
pub mod event;
pub mod failover;
pub mod groups;
pub mod keyspace;
pub mod leader;
pub mod node;
pub mod procedure;
pub mod region;
pub mod replica;
pub mod status;
pub mod survey;
pub mod table;
pub mod tenure;
pub mod terminal;
pub mod text;
pub mod verdict;
