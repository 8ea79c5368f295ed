//! Whatever a tool prints can be typed back.
