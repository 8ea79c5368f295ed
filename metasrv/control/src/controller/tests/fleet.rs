//! Checks that a fleet looks after itself: no test here types a command unless it is about that command.
//!
//! A real leader and its control loop run in virtual time with the default durations. Simulated datanodes send
//! heartbeats, execute migrations, and report storage checks as the SDK does.

mod applications;
mod balance;
mod capacity;
mod drops;
mod followers;
mod history;
mod impairment;
mod long_leases;
mod machine;
mod overload;
mod pools;
mod quarantine;
mod restore;
mod rollback;
mod world;
