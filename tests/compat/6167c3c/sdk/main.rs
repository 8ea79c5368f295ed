//! A program written against the SDK of commit 6167c3c. Never change it to fit newer code: `../../README.md` says what to do instead.
//!
//! | file | what it pins |
//! | --- | --- |
//! | `generated/items.rs` | every public item that the programs of earlier releases do not use in the same way |
//! | `handler.rs` | what a handler of `metasrv::embed` receives from `HeartbeatTask::set_extensions` |

#![allow(clippy::unwrap_used, clippy::panic)]

mod handler;
#[rustfmt::skip]
#[allow(unused, deprecated, non_local_definitions, clippy::all, clippy::disallowed_methods)]
mod generated {
    mod items;
}
