//! A program that uses every public item of the SDK of commit ec2f32e. It passes if it compiles.
//! Never change it to fit newer code: `../../README.md` says what to do instead.

#[rustfmt::skip]
#[allow(unused, deprecated, non_local_definitions, clippy::all, clippy::disallowed_methods)]
mod generated {
    mod items;
}
