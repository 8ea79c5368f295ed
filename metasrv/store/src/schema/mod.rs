//! Key names and record formats of the metadata store, shared by all code that reads or writes it.

pub mod event;
pub mod keys;
pub mod keyspace;
pub mod layout;
pub mod procedure_record;
pub mod record;
pub mod region;
pub mod storage_kinds;
pub mod terms;
