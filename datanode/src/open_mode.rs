//! [`OpenMode`]: the purpose and the epoch with which a region is open on this datanode.

use metasrv_core::id::Epoch;

/// The purpose for which a region is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenAs {
    /// Writes begin once metasrv grants a lease for the epoch.
    Writer,
    /// The region is read-only, as the target of a migration or as a follower. It never gets a lease.
    Candidate,
}

/// The purpose and the epoch with which a region is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OpenMode {
    /// The epoch of the region's writer, whether that is this datanode or another.
    pub epoch: Epoch,
    pub kind: OpenAs,
}

impl OpenMode {
    pub fn writer(epoch: Epoch) -> OpenMode {
        OpenMode { epoch, kind: OpenAs::Writer }
    }

    pub fn candidate(epoch: Epoch) -> OpenMode {
        OpenMode { epoch, kind: OpenAs::Candidate }
    }
}
