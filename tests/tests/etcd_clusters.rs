//! Endpoints of different etcd clusters.
