//! The reference pages are generated from the code. Each test here builds sections of a page, and compares them with the page.
//!
//! After a change to the code, rewrite the sections with `make reference`.

use metasrv_tests::generated::{check_generated, table};
use metasrv_tests::manifests::tools::top;

mod commands;
mod conditions;
mod events;
mod keys;
mod metrics;
mod settings;
