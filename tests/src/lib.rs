//! The system under test, as a user meets it: processes on free ports, spoken to by gRPC, HTTP and signals.
//!
//! | file | what |
//! | --- | --- |
//! | `wait.rs` | waiting on a condition with a deadline; the only way in which a test waits |
//! | `binaries.rs` | where the programs under test are, built once where they are not |
//! | `ports.rs` | ports that no other test takes meanwhile |
//! | `place.rs` | where a process runs: address and network namespace |
//! | `process.rs` | one process: started, signalled, gone with its test, its log shown when the test fails |
//! | `etcd.rs` | a real etcd of one or three members |
//! | `space.rs` | an etcd out of space, and room again |
//! | `small_disk.rs` | a disk that a test can fill |
//! | `users.rs` | an etcd that wants to know who asks |
//! | `relay.rs` | a network that forgets connections |
//! | `cluster.rs` | etcd, replicas and datanodes together |
//! | `replica.rs` | one metasrv, and what can be asked of it |
//! | `datanode.rs` | one datanode |
//! | `secured.rs` | a cluster with certificates on both sides of every connection |
//! | `node.rs` | a heartbeat peer on the bare generated client, with or without our extensions |
//! | `oversized.rs` | the heaviest messages that anybody can send |
//! | `fleet.rs` | many of them, keeping count of their leases |
//! | `metactl.rs` | metactl as a script runs it |
//! | `console.rs`, `browser.rs` | the web console as a script and as a person meet it |
//! | `figures.rs` | figures as lines and as JSON |
//! | `machine.rs` | what they were measured on |
//! | `chaos/` | what `make chaos` is made of: real faults, in a world of network namespaces |
//! | `compose/` | what `make test-compose` is made of: the cluster of deploy/compose in real containers |
//! | `load/` | what `make bench` measures heartbeats with: ten thousand nodes in one process, and other servers beside ours |
//! | `manifests/` | what is true of compose.yaml and of the Kubernetes manifests, and no schema sees |
//! | `object/` | regions on a bucket: real S3 servers, a proxy that adds latency, writers, and their benchmark |
//! | `shard/` | the shard layer: PostgreSQL, a proxy that loses commits, `examples/accounts` under depositors, and the benchmark |
//! | `observe/` | the dashboard, and whether it, the alert rules and the runbook are true |
//! | `upgrade/` | what `make test-upgrade` is made of: clusters of two versions, and rolling restarts under load |
//! | `scale/` | what `make scale` is made of: many regions on many datanodes |

// A harness reports by panicking: the test that uses it fails with that message.
#![allow(clippy::panic)]

pub mod binaries;
pub mod browser;
pub mod chaos;
pub mod cluster;
pub mod compose;
pub mod console;
pub mod datanode;
pub mod etcd;
pub mod figures;
pub mod fleet;
pub mod load;
pub mod lossy;
pub mod machine;
pub mod manifests;
pub mod metactl;
pub mod node;
pub mod object;
pub mod observe;
pub mod oversized;
pub mod place;
pub mod ports;
pub mod process;
pub mod relay;
pub mod replica;
pub mod scale;
pub mod secured;
pub mod shard;
pub mod small_disk;
pub mod space;
pub mod upgrade;
pub mod users;
pub mod wait;
