//! A program written against the SDK of commit 4e1560b. Never change it to fit newer code: `../../README.md` says what to do instead.
//!
//! | file | what it pins |
//! | --- | --- |
//! | `generated/items.rs` | every public item: signatures, struct literals, exhaustive matches and trait implementations |
//! | `embedder.rs` | the calls that an embedder with keyspaces receives |

#![allow(clippy::unwrap_used, clippy::panic)]

mod embedder;
#[rustfmt::skip]
#[allow(unused, deprecated, non_local_definitions, clippy::all, clippy::disallowed_methods)]
mod generated {
    mod items;
}
