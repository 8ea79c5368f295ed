//! Without TLS, nothing listens beyond loopback unless `allow-plaintext` is set.
