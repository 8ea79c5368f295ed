//! Describes a stored record that the takeover skipped. The `unreadable_records` module finds and reports
//! such records.

/// A stored record that was skipped at takeover because it could not be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreadableRecord {
    /// Store key of the record.
    pub key: String,
    /// Mod revision of the record.
    pub revision: i64,
    /// The reason why the record could not be decoded.
    pub why: String,
}
