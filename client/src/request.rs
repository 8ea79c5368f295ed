//! Names a route's installation in a request to a datanode, and recognizes the refusal by another installation.

use metasrv_core::identity::Identity;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::route_table::Route;

/// The gRPC metadata key and HTTP header that has the [`Identity`] of the route which a request follows.
pub const INSTALLATION_HEADER: &str = "metasrv-installation";

/// The gRPC metadata key that marks the refusal of a request for another installation.
pub const MISDIRECTED_HEADER: &str = "metasrv-misdirected";

impl Route {
    /// Wraps `message` in a gRPC request that only a datanode of this route's installation accepts. Another installation
    /// may have the same region ids, and may have taken over the route's address.
    pub fn request<T>(&self, message: T) -> Request<T> {
        request_for(self.identity(), message)
    }
}

/// Like [`Route::request`], for a call that follows several routes, such as a stream. An unknown identity adds no header.
pub fn request_for<T>(identity: Identity, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if identity.is_known()
        && let Ok(mut value) = MetadataValue::try_from(identity.to_string())
    {
        // Nodes without TLS recognize each other by this value.
        value.set_sensitive(true);
        request.metadata_mut().insert(INSTALLATION_HEADER, value);
    }
    request
}

/// Returns whether a datanode has refused a request because it does not belong to the route's installation. The request
/// was not executed. Discard the connection, because a new one to the same host name may reach the right datanode.
pub fn is_misdirected(status: &Status) -> bool {
    status.metadata().contains_key(MISDIRECTED_HEADER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_the_known_parts_of_an_identity() {
        for (identity, header) in [
            (Identity::new(0xa, 0xb), Some("000000000000000a-000000000000000b")),
            (Identity::new(0xa, 0), Some("000000000000000a")),
            (Identity::UNKNOWN, None),
        ] {
            let request = request_for(identity, ());
            assert_eq!(request.metadata().get(INSTALLATION_HEADER).map(|it| it.to_str().unwrap()), header);
        }
    }
}
