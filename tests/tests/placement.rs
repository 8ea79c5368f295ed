//! Placement by keyspace, storage and zone.
