//! A program written against the SDK of commit 0d3ef40. Never change it to fit newer code: `../../README.md` says what to do instead.
//!
//! | file | what it pins |
//! | --- | --- |
//! | `generated/items.rs` | every public item: signatures, struct literals, exhaustive matches and trait implementations |
//! | `service.rs` | the calls that a service on the shard layer and its store receive |

#![allow(clippy::unwrap_used, clippy::panic)]

mod service;
#[rustfmt::skip]
#[allow(unused, deprecated, non_local_definitions, clippy::all, clippy::disallowed_methods)]
mod generated {
    mod items;
}
