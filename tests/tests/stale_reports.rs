//! Reports about replicas are true, or state their age.
