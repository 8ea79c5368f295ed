//! `make chaos FAULT=fleet-`: balancing and gray failures, on an S3 server and on PostgreSQL. No command is sent after setup.

pub mod balancing;
pub mod fault;
pub mod gate;
pub mod impairment;
pub mod run;
pub mod storage;
pub mod summary;
pub mod world;
pub mod writers;
