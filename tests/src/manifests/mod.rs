//! What has to be true of deploy/, and no schema sees: that ports, paths, names, flags and settings fit together.
//!
//! Every check takes documents and returns what is wrong with them, a sentence each, so that tests can show that a mistake
//! is found. Programs are not described here a second time: the binaries are asked whether they take a line.

pub mod container;
pub mod object;
pub mod pods;
pub mod programs;
pub mod secrets;
pub mod services;
pub mod tools;
pub mod wiring;
