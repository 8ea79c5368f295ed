//! The mixed chaos run and its checker.
