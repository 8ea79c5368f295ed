//! The datagram of the renewal lane: twelve little-endian words, and their SipHash-2-4 of 128 bits.
//!
//! An answer is its request with another kind, so it is never larger, and neither can be taken for the other.

use siphasher::sip128::SipHasher24;

use crate::admin::LaneOffer;

/// Bytes that the checksum covers.
const BODY: usize = 96;

/// Bytes of every datagram.
pub const BYTES: usize = BODY + 16;

/// What a datagram is.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Kind {
    /// A request of a node that has had no answer yet. It promises no further one.
    #[default]
    Probe = 1,
    /// A request of a node that will send the next one within the interval.
    Renewal = 2,
    /// The leader's answer.
    Answer = 3,
}

/// A request or an answer. The fields are on the wire in this order.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Datagram {
    /// What it is.
    pub kind: Kind,
    /// The namespace of the node's id.
    pub cluster: u64,
    /// The node's id.
    pub node: u64,
    /// The term of the leader that made the offer.
    pub term: u64,
    /// As in the offer.
    pub session: u64,
    /// Rises with each request of a session, from 1.
    pub sequence: u64,
    /// As `duration_since_epoch` of a heartbeat: the lease counts from it.
    pub sent_ms: u64,
    /// As in a heartbeat's `RegionSet`.
    pub digest: u64,
    /// As in a heartbeat's `RegionSet`.
    pub count: u64,
    /// As in a heartbeat's `RegionSet`.
    pub version: u64,
    /// In an answer: as in `RenewedSet`.
    pub revision: u64,
    /// In an answer: the length of the lease of all regions. 0: nothing is renewed.
    pub lease_ms: u64,
}

/// The key of a session, or a replica's secret from which all of those are derived.
#[derive(Clone, Copy)]
pub struct Key(pub [u64; 2]);

impl Key {
    /// The key of the session that a datagram names. A replica needs no table to check one.
    pub fn of_session(&self, named: &Datagram) -> Key {
        let words = [named.cluster, named.node, named.term, named.session].map(u64::to_le_bytes);
        let key = self.sum(words.as_flattened());
        Key([key as u64, (key >> 64) as u64])
    }

    /// Whether the checksum is right. It is compared as one number, so the time does not tell how much of it is.
    pub fn has_signed(&self, bytes: &[u8; BYTES]) -> bool {
        bytes.split_last_chunk().is_some_and(|(body, sum)| self.sum(body) == u128::from_le_bytes(*sum))
    }

    fn sum(&self, bytes: &[u8]) -> u128 {
        SipHasher24::new_with_keys(self.0[0], self.0[1]).hash(bytes).as_u128()
    }
}

impl From<&LaneOffer> for Key {
    fn from(offer: &LaneOffer) -> Key {
        Key([offer.key0, offer.key1])
    }
}

impl Datagram {
    /// What these bytes claim: believe it only after [`Key::has_signed`]. `None`: the kind is unknown.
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

    /// Its bytes, with their checksum.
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
        let (body, sum) = bytes.split_at_mut(BODY);
        body.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        sum.copy_from_slice(&key.sum(body).to_le_bytes());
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
        let key = secret.of_session(&datagram);
        let bytes = datagram.sign(&key);
        assert_eq!(bytes[..BODY], Vec::from_iter((1..=12_u64).flat_map(u64::to_le_bytes)));
        assert_eq!((Datagram::read(&bytes), key.has_signed(&bytes)), (Some(datagram), true));
        for bit in 0..BYTES * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(!key.has_signed(&changed), "bit {bit}");
        }
        let neighbour = Datagram { node: 4, ..datagram };
        assert!(
            !secret.of_session(&neighbour).has_signed(&neighbour.sign(&key)),
            "a node cannot speak for another"
        );
    }
}
