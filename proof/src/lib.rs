//! The model: a search through everything that leases, elections and moves of regions can do within stated bounds.
//!
//! What is searched is the core itself ([`metasrv_core_proof`] is `metasrv-core`, compiled once more with switches that
//! remove a rule). The models here are the world around it: etcd, the network, the clocks, and as little of the shell as
//! carries the core's decisions from one to another. What the shell guards by itself is in [`slip`].
//!
//! | file | what |
//! | --- | --- |
//! | `clock.rs` | ticks, clocks that run too fast or too slow, and the durations of the models |
//! | `region/` | leases and moves: two replicas of metasrv, two nodes of which one restarts, one region |
//! | `election/` | elections: two candidates, and an etcd whose leases expire and are revoked |
//! | `migration/` | a region moves by a procedure that is stored step by step, and goes on under the next leader |
//! | `sets/` | the lease of all regions of a node at once: two regions, and answers in any order |
//! | `fencing/` | what a storage and its datanodes have to do so that writers need no lease, and what they may show |
//! | `requests.rs` | the same where writes land late, and which nodes may lead |
//! | `ranges/` | regions that are split and merged under their writers, and what the next one has to take over |
//! | `slip.rs` | mistakes that a shell could make, to show that the searches would find them |
//! | `sharding/` | no search: a simulation of what splits, moves and merges make of uneven loads |
//! | `search.rs` | one search: runs it, and says what it found |
//! | `mutation.rs` | which search must miss which rule, and in how many states |

pub mod clock;
pub mod election;
pub mod fencing;
pub mod migration;
pub mod mutation;
pub mod ranges;
pub mod region;
pub mod requests;
pub mod search;
pub mod sets;
pub mod sharding;
pub mod slip;
