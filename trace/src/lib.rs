//! Propagates W3C trace contexts between metasrv's components, and exports spans with OTLP. The user's guide
//! is `docs/operate/monitoring.md`.
//!
//! If a request carries no context and export is off, no span or id is created and nothing is allocated. A
//! heartbeat then costs only a check that its context map is empty.
//!
//! This crate is internal, and can change in any release.

mod context;
pub mod export;
mod span;
#[cfg(feature = "export")]
pub mod stderr;

pub use context::{Context, KEY};
pub use span::{call_span, context_of, join, message_span};
