//! The datagrams of UDP lease renewal, and their authentication.
//!
//! A datagram has 112 bytes: twelve little-endian 64-bit words, followed by a message authentication code
//! (MAC). The MAC is the 128-bit SipHash-2-4 of those words under a session key. Datagrams are not encrypted.
//!
//! # Authentication
//!
//! 1. Each replica generates a random secret at startup. The secret never leaves the process.
//! 2. When a datanode opens a heartbeat stream, the leader picks a random session id. It derives the session
//!    key from its secret and the cluster id, node id, term and session id ([`Key::for_session`]).
//! 3. The leader sends the session id and key to the datanode on that stream, in a [`LaneOffer`]. The key is
//!    therefore confidential only if the stream uses TLS.
//! 4. The datanode signs each request with the session key ([`Datagram::sign`]).
//! 5. The replica derives the key again from the ids in the request, and checks the MAC ([`Key::verify`])
//!    before it looks up the node. A request with a wrong MAC is dropped without a reply. One node's key
//!    cannot sign for another node, term or session.
//! 6. The replica signs its reply with the same key, and the datanode verifies it.
//!
//! The MAC does not prevent replay. For that, the leader accepts only rising sequence numbers within a
//! session.
//!
//! A reply has the same size as its request, so it cannot amplify traffic. The MAC covers the [`Kind`], so a
//! request cannot be passed off as a reply, or the reverse.

use siphasher::sip128::SipHasher24;

use crate::admin::LaneOffer;

/// Length in bytes of the fields that the MAC covers.
const BODY_BYTES: usize = 96;

/// Length in bytes of every datagram, including its 16-byte MAC.
pub const BYTES: usize = BODY_BYTES + 16;

/// The type of a UDP renewal datagram.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Kind {
    /// A request from a node that has not received a UDP reply yet. The leader does not expect further
    /// requests to follow.
    #[default]
    Probe = 1,
    /// A request from a node that will send its next request within the renewal interval.
    Renewal = 2,
    /// A replica's reply to a request.
    Answer = 3,
}

/// A UDP renewal request or reply. The fields are encoded in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Datagram {
    /// Whether the datagram is a probe, a renewal or a reply.
    pub kind: Kind,
    /// Id of the cluster that the node belongs to.
    pub cluster: u64,
    /// Id of the datanode whose leases are renewed.
    pub node: u64,
    /// Term of the leader that sent the [`LaneOffer`].
    pub term: u64,
    /// Session id from the [`LaneOffer`].
    pub session: u64,
    /// Number of the request within its session. Starts at 1 and rises with each request.
    pub sequence: u64,
    /// Send time in milliseconds on the node's clock, like a heartbeat's `duration_since_epoch`. The lease
    /// runs from this time.
    pub sent_ms: u64,
    /// Digest of the node's open regions, as in a heartbeat's `RegionSet`.
    pub digest: u64,
    /// Number of the node's open regions, as in a heartbeat's `RegionSet`.
    pub count: u64,
    /// Version of the node's set of open regions, as in a heartbeat's `RegionSet`.
    pub version: u64,
    /// In a reply: the revision of the routes that the leader compared the regions with, as in `RenewedSet`.
    pub revision: u64,
    /// In a reply: the lease duration for all regions, in milliseconds. 0 means that nothing is renewed.
    pub lease_ms: u64,
}

/// A 128-bit SipHash key: either a session key, or the replica's secret from which session keys are derived.
#[derive(Clone, Copy)]
pub struct Key(pub [u64; 2]);

impl Key {
    /// Derives from this secret the session key for the cluster, node, term and session in `named`. A replica
    /// thus needs no table of keys to verify a datagram.
    pub fn for_session(&self, named: &Datagram) -> Key {
        let words = [named.cluster, named.node, named.term, named.session].map(u64::to_le_bytes);
        let key = self.mac(words.as_flattened());
        Key([key as u64, (key >> 64) as u64])
    }

    /// Returns whether the datagram's MAC is valid for this key. The MAC is compared as one integer, so the
    /// timing does not reveal a partial match.
    pub fn verify(&self, bytes: &[u8; BYTES]) -> bool {
        bytes.split_last_chunk().is_some_and(|(body, sum)| self.mac(body) == u128::from_le_bytes(*sum))
    }

    fn mac(&self, bytes: &[u8]) -> u128 {
        SipHasher24::new_with_keys(self.0[0], self.0[1]).hash(bytes).as_u128()
    }
}

impl From<&LaneOffer> for Key {
    fn from(offer: &LaneOffer) -> Key {
        Key([offer.key0, offer.key1])
    }
}

impl Datagram {
    /// Parses a datagram without authenticating it. Trust the result only after [`Key::verify`] succeeds.
    /// Returns `None` if the kind is unknown.
    pub fn read(bytes: &[u8; BYTES]) -> Option<Datagram> {
        let [
            kind,
            cluster,
            node,
            term,
            session,
            sequence,
            sent_ms,
            digest,
            count,
            version,
            revision,
            lease_ms,
        ] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let kind =
            [Kind::Probe, Kind::Renewal, Kind::Answer].into_iter().find(|known| *known as u64 == kind)?;
        Some(Datagram {
            kind,
            cluster,
            node,
            term,
            session,
            sequence,
            sent_ms,
            digest,
            count,
            version,
            revision,
            lease_ms,
        })
    }

    /// Encodes the datagram and appends its MAC under `key`.
    pub fn sign(&self, key: &Key) -> [u8; BYTES] {
        let words = [
            self.kind as u64,
            self.cluster,
            self.node,
            self.term,
            self.session,
            self.sequence,
            self.sent_ms,
            self.digest,
            self.count,
            self.version,
            self.revision,
            self.lease_ms,
        ];
        let mut bytes = [0; BYTES];
        let (body, sum) = bytes.split_at_mut(BODY_BYTES);
        body.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        sum.copy_from_slice(&key.mac(body).to_le_bytes());
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_fixed_and_every_bit_is_signed() {
        let datagram = Datagram {
            kind: Kind::Probe,
            cluster: 2,
            node: 3,
            term: 4,
            session: 5,
            sequence: 6,
            sent_ms: 7,
            digest: 8,
            count: 9,
            version: 10,
            revision: 11,
            lease_ms: 12,
        };
        let secret = Key([1, 2]);
        let key = secret.for_session(&datagram);
        let bytes = datagram.sign(&key);
        assert_eq!(bytes[..BODY_BYTES], Vec::from_iter((1..=12_u64).flat_map(u64::to_le_bytes)));
        assert_eq!((Datagram::read(&bytes), key.verify(&bytes)), (Some(datagram), true));
        for bit in 0..BYTES * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(!key.verify(&changed), "bit {bit}");
        }
        let neighbour = Datagram { node: 4, ..datagram };
        assert!(
            !secret.for_session(&neighbour).verify(&neighbour.sign(&key)),
            "a node cannot speak for another"
        );
    }
}
