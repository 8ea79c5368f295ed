//! Parses settings from flags, environment variables and files. `metasrv`, `metactl` and `datanode` share
//! these rules, so a value means the same to all three.
//!
//! Each error message states the problem and what to write instead. [`Settings::subject`] supplies its
//! prefix: the setting's name, value and source.

pub mod address;
pub mod build;
mod environment;
mod log_filter;
mod moved_modules;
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
