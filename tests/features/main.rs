//! Has no code. Depends on the packages that `make test` leaves out.
//!
//! Cargo enables the features that any selected package needs, even if it builds nothing of that package. `make test` selects this
//! one, so it compiles the dependencies with the features of the whole workspace, and `make test-all` can reuse them.

fn main() {}
