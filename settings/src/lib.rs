//! Settings as people write them. `metasrv`, `metactl` and `datanode` read flags, environment variables and files by the rules that
//! stand here, so that a value which one of them takes means the same to the others.
//!
//! | file | what |
//! | --- | --- |
//! | `text.rs` | what stands around a value and is no part of it: blanks, line ends, quotes, a byte-order mark |
//! | `value.rs` | numbers, durations, words, lists |
//! | `address.rs` | addresses to listen on and to connect to |
//! | `log_filter.rs` | which lines are logged |
//! | `program.rs` | the settings of a program, and their flags |
//! | `environment.rs` | its variables, and those that are ignored |
//! | `source.rs` | flag, environment, file, default: the first that speaks decides |
//!
//! Each error says what is wrong and what to write. Which setting it is, and whether a flag, a variable or a file said so, stands
//! in front of it: [`Settings::subject`].

pub mod address;
mod environment;
mod log_filter;
mod program;
mod source;
mod text;
pub mod value;

pub use environment::Environment;
pub use log_filter::{log_filter, without_libraries};
pub use program::{Program, Setting, setting};
pub use source::{Problem, Settings, Source, Value, without_secrets};
pub use text::{clean, decode};
