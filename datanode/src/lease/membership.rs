//! Refuses a request that followed a route of another installation, or of a copy of this one.
//!
//! An address proves nothing, because it can change hands. Installations that are built alike also have the same region
//! ids, ranges and keyspace names.

use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_client::{INSTALLATION_HEADER, MISDIRECTED_HEADER};
use metasrv_core::guard::Rule;
use metasrv_core::identity::Identity;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::lease::alive_keeper::RegionAliveKeeper;

/// The reason why a datanode refuses the installation that a request names. The request had no effect.
///
/// The messages have no ids, because they can reach end users, and nodes without TLS recognize each other by the id. The
/// datanode logs both ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Misdirected {
    /// The datanode belongs to another installation.
    #[error(
        "the route's address leads to a datanode of another metasrv installation. Run `metactl status` to see \
         whether the region is failing over"
    )]
    OtherInstallation,
    /// The datanode belongs to another lineage of the same installation.
    #[error(
        "the route and the datanode at its address belong to different copies of a metasrv installation. Run \
         `metactl status` to see whether the region is failing over"
    )]
    OtherLineage,
    /// No metasrv leader has accepted the datanode yet.
    #[error(
        "the datanode at the route's address has not joined a metasrv installation yet. Retry the request"
    )]
    NotJoined,
    /// The request's value is not an [`Identity`].
    #[error(
        "{INSTALLATION_HEADER}: must be INSTALLATION or INSTALLATION-LINEAGE, with 16 hexadecimal digits each"
    )]
    Malformed,
}

impl From<Misdirected> for Status {
    /// Returns `FAILED_PRECONDITION`, which a `Router` retries, or `INVALID_ARGUMENT` for
    /// [`Misdirected::Malformed`].
    fn from(error: Misdirected) -> Status {
        if error == Misdirected::Malformed {
            return Status::invalid_argument(error.to_string());
        }
        let mut status = Status::failed_precondition(error.to_string());
        status.metadata_mut().insert(MISDIRECTED_HEADER, MetadataValue::from_static("1"));
        status
    }
}

/// The identity of the cluster that a datanode has joined.
#[derive(Default)]
pub(crate) struct Membership {
    installation: AtomicU64,
    lineage: AtomicU64,
    refusals: AtomicU64,
}

impl Membership {
    /// Records the identity of a leader that has accepted this datanode.
    pub(crate) fn join(&self, identity: Identity) {
        // A reader that sees the new installation must also see its lineage.
        self.lineage.store(identity.lineage, Ordering::Relaxed);
        self.installation.store(identity.installation, Ordering::Release);
    }

    fn identity(&self) -> Identity {
        let installation = self.installation.load(Ordering::Acquire);
        Identity::new(installation, self.lineage.load(Ordering::Relaxed))
    }

    fn check(&self, named: &[u8]) -> Result<(), Misdirected> {
        let named = str::from_utf8(named).ok().and_then(|text| text.parse::<Identity>().ok());
        let (named, own) = (named.ok_or(Misdirected::Malformed)?, self.identity());
        let error = match own.installation {
            _ if !Rule::RequestNamesInstallation.is_enabled() => return Ok(()),
            0 => return Err(Misdirected::NotJoined),
            installation if installation != named.installation => Misdirected::OtherInstallation,
            _ if !own.matches(named) => Misdirected::OtherLineage,
            _ => return Ok(()),
        };
        let count = self.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            tracing::warn!(%named, %own, count, "refused a request that followed another cluster's route");
        }
        Err(error)
    }
}

impl RegionAliveKeeper {
    /// Returns the identity of the cluster that this datanode has joined, or [`Identity::UNKNOWN`] before a leader has
    /// accepted it.
    pub fn identity(&self) -> Identity {
        self.membership.identity()
    }

    /// Checks that a gRPC request followed a route of this datanode's cluster. Call it first in each handler. A request
    /// without the header `metasrv-installation` passes. The check takes no lock.
    ///
    /// # Errors
    /// Returns [`Misdirected`], which converts to the status for the client.
    pub fn check_request<T>(&self, request: &Request<T>) -> Result<(), Misdirected> {
        let named = request.metadata().get_all(INSTALLATION_HEADER);
        named.iter().try_for_each(|named| self.check_installation(named.as_bytes()))
    }

    /// Like [`check_request`](Self::check_request), for another protocol. `named` is the text of the
    /// [route's identity](crate::Route::identity), which the client has sent.
    ///
    /// # Errors
    /// Returns [`Misdirected`] unless `named` is this datanode's installation, with its lineage or with none.
    pub fn check_installation(&self, named: impl AsRef<[u8]>) -> Result<(), Misdirected> {
        self.membership.check(named.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use metasrv_client::is_misdirected;
    use tonic::Code;

    use super::*;

    #[test]
    fn only_the_joined_installation_and_lineage_pass() {
        for (own, named, expected) in [
            ((7, 1), (7, 1), Ok(())),
            ((7, 0), (7, 1), Ok(())),
            ((7, 1), (7, 0), Ok(())),
            ((7, 1), (7, 2), Err(Misdirected::OtherLineage)),
            ((7, 1), (8, 1), Err(Misdirected::OtherInstallation)),
            ((7, 0), (8, 0), Err(Misdirected::OtherInstallation)),
            ((7, 1), (0, 0), Err(Misdirected::OtherInstallation)),
            ((0, 0), (7, 1), Err(Misdirected::NotJoined)),
            ((0, 0), (0, 0), Err(Misdirected::NotJoined)),
        ] {
            let membership = Membership::default();
            membership.join(Identity::new(own.0, own.1));
            let text = Identity::new(named.0, named.1).to_string();
            assert_eq!(membership.check(text.as_bytes()), expected, "{own:?} {named:?}");
        }
    }

    #[test]
    fn a_malformed_name_is_not_retried() {
        let membership = Membership::default();
        membership.join(Identity::new(7, 1));
        for named in [&b""[..], b"7", b"0000000000000007-", b"+000000000000007", b"\xff"] {
            let status = Status::from(membership.check(named).unwrap_err());
            assert_eq!((status.code(), is_misdirected(&status)), (Code::InvalidArgument, false), "{named:?}");
        }
        let status = Status::from(Misdirected::OtherLineage);
        assert_eq!((status.code(), is_misdirected(&status)), (Code::FailedPrecondition, true));
    }
}
