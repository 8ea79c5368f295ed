//! The console behind nginx, and in many tabs.
