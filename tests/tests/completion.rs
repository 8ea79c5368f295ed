//! Commands succeed only when their effect is durable and visible.
