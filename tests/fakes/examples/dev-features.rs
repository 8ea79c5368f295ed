//! Does nothing. `cargo programs` selects this example so that Cargo enables the features of dev-dependencies: see `.cargo/config.toml`.

fn main() {}
