//! Has no code. The package's dependencies enable every feature of the workspace's test build.
//!
//! Cargo enables the features that any selected package needs, even if it builds nothing of that package. `make test` and
//! `make check` select this one, so they share their compiled dependencies with `cargo test --workspace`.

fn main() {}
