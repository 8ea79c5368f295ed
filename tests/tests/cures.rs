//! Every cause of an outage, the advice that `metactl status` gives for it, and the recovery that follows.
