//! Parses settings from flags, environment variables and files. `metasrv`, `metactl` and `datanode` all use
//! this crate, so they interpret a value in the same way.
//!
//! Each error message states the problem and what to write instead. The message begins with the setting's
//! name, value and source, which [`Settings::subject`] supplies.
//!
//! This crate is internal, and can change in any release.

pub mod address;
pub mod build;
pub mod bundle;
mod environment;
pub mod escape;
mod log_filter;
pub mod path;
mod program;
pub mod shell;
mod source;
mod text;
pub mod value;

pub use environment::Environment;
pub use log_filter::{log_filter, without_libraries};
pub use program::{Program, Setting, setting};
pub use source::{Problem, Settings, Source, Value, without_secrets};
pub use text::{clean, decode};
