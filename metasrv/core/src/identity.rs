//! [`Identity`], which tells a cluster from other installations and from its own copies.

use std::fmt;
use std::str::FromStr;

use crate::digest::mix64;

/// The installation and the lineage of a cluster. A part that is 0 is unknown.
///
/// The text form is `INSTALLATION` or `INSTALLATION-LINEAGE`, with 16 hexadecimal digits each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Identity {
    /// The id of the installation. A restore and a recovery keep it.
    pub installation: u64,
    /// Tells the installation from its copies. It changes when the metadata is restored, recovered or moved.
    pub lineage: u64,
}

impl Identity {
    /// The identity that matches every other.
    pub const UNKNOWN: Identity = Identity { installation: 0, lineage: 0 };

    /// Creates an identity from its parts.
    pub const fn new(installation: u64, lineage: u64) -> Identity {
        Identity { installation, lineage }
    }

    /// Derives the identity of a store's content. `store` identifies the store itself, and is never copied with the content.
    pub fn derive(installation: u64, restore_nonce: u64, prefix: &str, store: u64) -> Identity {
        let parts = [installation, restore_nonce, store].into_iter().chain(prefix.bytes().map(u64::from));
        let lineage = parts.fold(1, |mixed, part| mix64(mixed ^ part)).max(1);
        if installation == 0 { Identity::UNKNOWN } else { Identity::new(installation, lineage) }
    }

    /// Returns whether the installation is known.
    pub fn is_known(self) -> bool {
        self.installation != 0
    }

    /// Returns whether both can be the same cluster, because no part that both know differs.
    pub fn matches(self, other: Identity) -> bool {
        self.shares_installation(other) && may_equal(self.lineage, other.lineage)
    }

    /// Returns whether both can be the same installation, whatever their lineages are.
    pub fn shares_installation(self, other: Identity) -> bool {
        may_equal(self.installation, other.installation)
    }

    /// Returns this identity, with its unknown parts taken from `other`.
    #[must_use]
    pub fn or(self, other: Identity) -> Identity {
        let known = |own: u64, other: u64| if own == 0 { other } else { own };
        Identity::new(known(self.installation, other.installation), known(self.lineage, other.lineage))
    }
}

fn may_equal(one: u64, other: u64) -> bool {
    one == 0 || other == 0 || one == other
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.installation)?;
        if self.lineage != 0 {
            write!(f, "-{:016x}", self.lineage)?;
        }
        Ok(())
    }
}

/// The error for a text that is no [`Identity`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ParseIdentityError;

impl fmt::Display for ParseIdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("must be INSTALLATION or INSTALLATION-LINEAGE, with 16 hexadecimal digits each")
    }
}

impl std::error::Error for ParseIdentityError {}

impl FromStr for Identity {
    type Err = ParseIdentityError;

    fn from_str(text: &str) -> Result<Identity, ParseIdentityError> {
        let part = |digits: &str| {
            let is_valid = digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
            u64::from_str_radix(digits, 16).ok().filter(|_| is_valid).ok_or(ParseIdentityError)
        };
        match text.split_once('-') {
            Some((installation, lineage)) => Ok(Identity::new(part(installation)?, part(lineage)?)),
            None => Ok(Identity::new(part(text)?, 0)),
        }
    }
}

/// The expected cluster, as a setting or a bundle names it: an [`Identity`], or the first 8 digits of an installation's id.
///
/// A bundle has the short form. Its replicas draw the other digits when they create the installation, so an erased store
/// never gets the old id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InstallationPin {
    identity: Identity,
    is_short: bool,
}

/// The bits of an installation's id that the short form of a pin leaves open.
const OPEN_BITS: u64 = 0xffff_ffff;

impl InstallationPin {
    /// Creates the pin for all installations whose id begins with `digits`.
    pub fn short(digits: u32) -> InstallationPin {
        InstallationPin { identity: Identity::new(u64::from(digits) << u32::BITS, 0), is_short: true }
    }

    /// Returns whether a cluster with this identity can be the expected one.
    pub fn admits(self, theirs: Identity) -> bool {
        match self.is_short {
            true => !theirs.is_known() || theirs.installation & !OPEN_BITS == self.identity.installation,
            false => self.identity.matches(theirs),
        }
    }

    /// Returns the parts of the identity that the pin determines completely.
    pub fn identity(self) -> Identity {
        if self.is_short { Identity::UNKNOWN } else { self.identity }
    }

    /// Returns a new installation's id that the pin admits. Returns `None` if the pin has a whole id, which is in use.
    pub fn draw(self, random: u64) -> Option<u64> {
        self.is_short.then(|| self.identity.installation | (random & OPEN_BITS).max(1))
    }
}

impl fmt::Display for InstallationPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_short {
            true => write!(f, "{:08x}", self.identity.installation >> u32::BITS),
            false => self.identity.fmt(f),
        }
    }
}

impl FromStr for InstallationPin {
    type Err = String;

    fn from_str(text: &str) -> Result<InstallationPin, String> {
        let is_short = text.len() == 8 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let short = u32::from_str_radix(text, 16).ok().filter(|_| is_short).map(InstallationPin::short);
        let whole = text.parse().ok().filter(|identity: &Identity| identity.is_known());
        let pin = short.or(whole.map(|identity| InstallationPin { identity, is_short: false }));
        pin.ok_or_else(|| {
            "must be the installation's 16 hexadecimal digits, as `metactl status` shows them, or the first 8"
                .to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas of different versions must derive the same lineage, so the function may never change.
    #[test]
    fn the_lineage_depends_on_every_input() {
        let lineage = |(id, nonce, prefix, store)| Identity::derive(id, nonce, prefix, store).lineage;
        let all = [
            (1, 0, "/a", 5),
            (2, 0, "/a", 5),
            (1, 1, "/a", 5),
            (1, 0, "/b", 5),
            (1, 0, "/a", 6),
            (1, 5, "/a", 0),
        ];
        assert_eq!(std::collections::BTreeSet::from(all.map(lineage)).len(), all.len());
        assert_eq!(Identity::derive(0, 1, "/a", 5), Identity::UNKNOWN);
    }

    #[test]
    fn a_short_pin_admits_every_id_that_it_draws_and_a_whole_one_draws_none() {
        let short: InstallationPin = "0000feed".parse().unwrap();
        let drawn = [0, 7, u64::MAX].map(|random| short.draw(random).unwrap());
        assert_eq!(drawn, [0xfeed_0000_0001, 0xfeed_0000_0007, 0xfeed_ffff_ffff]);
        assert!(drawn.iter().all(|id| short.admits(Identity::new(*id, 3))));
        assert!(!short.admits(Identity::new(0xfeed, 3)));
        let whole: InstallationPin = "0000feed00000007".parse().unwrap();
        assert_eq!(drawn.map(|id| whole.admits(Identity::new(id, 3))), [false, true, false]);
        assert_eq!((whole.draw(1), short.to_string().as_str()), (None, "0000feed"));
        for text in ["", "feed", "+000feed", "0000000000000000"] {
            assert!(text.parse::<InstallationPin>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_unknown_part_matches_any() {
        let own = Identity::new(1, 2);
        for (other, matches) in
            [((0, 0), true), ((1, 0), true), ((1, 2), true), ((1, 3), false), ((4, 0), false)]
        {
            let other = Identity::new(other.0, other.1);
            assert_eq!((own.matches(other), other.matches(own)), (matches, matches), "{other}");
        }
    }

    #[test]
    fn only_the_printed_form_is_parsed() {
        for identity in [Identity::UNKNOWN, Identity::new(0xfeed, 0), Identity::new(u64::MAX, 7)] {
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
        for text in ["", "feed", "+00000000000feed", "000000000000feed-", "000000000000feed-7"] {
            assert_eq!(text.parse::<Identity>(), Err(ParseIdentityError), "{text}");
        }
    }
}
