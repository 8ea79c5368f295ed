//! What an operator looks at, and what calls one: the dashboard, the alert rules, the runbook, held against the binaries.

pub mod dashboard;
pub mod panels;
pub mod prometheus;
pub mod queries;
pub mod runbook;
