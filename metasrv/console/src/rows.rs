//! The rows of the overview page, each with the version at which it last changed.
//!
//! The only state per client is the version that it last received. A client catches up by receiving the
//! latest state of every row with a higher version. A slow client thus needs no queue, and a reconnecting
//! client needs no change log.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

/// Time for which a client can resume from a version. Tombstones of removed rows are kept equally long.
const RESUME_WINDOW: Duration = Duration::from_secs(60);

struct Row {
    version: u64,
    /// The serialized row, or `None` if the row was removed.
    json: Option<String>,
}

/// Versioned JSON rows, from which the changes since any recent version can be computed.
#[derive(Default)]
pub struct Rows {
    /// All rows, keyed by section and then by row key.
    sections: BTreeMap<&'static str, BTreeMap<String, Row>>,
    /// Start time of each version from which a client can resume, oldest first.
    version_starts: VecDeque<Instant>,
    version: u64,
}

impl Rows {
    /// Returns the current version.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Starts the next version, and drops expired versions and tombstones.
    pub fn advance(&mut self, now: Instant) {
        self.version += 1;
        self.version_starts.push_back(now);
        self.version_starts.retain(|begun| now - *begun <= RESUME_WINDOW);
        let forgotten = self.version - self.version_starts.len() as u64;
        for rows in self.sections.values_mut() {
            rows.retain(|_, row| row.json.is_some() || row.version > forgotten);
        }
    }

    /// Returns whether a client can resume from `version`.
    pub fn can_resume_from(&self, version: u64) -> bool {
        self.version.checked_sub(version).is_some_and(|behind| behind < self.version_starts.len() as u64)
    }

    /// Replaces the rows of a section. `new` maps each row key to its JSON.
    pub fn set(&mut self, section: &'static str, mut new: BTreeMap<String, String>) {
        let (rows, version) = (self.sections.entry(section).or_default(), self.version);
        for (key, row) in rows.iter_mut() {
            let json = new.remove(key);
            if json != row.json {
                *row = Row { version, json };
            }
        }
        rows.extend(new.into_iter().map(|(key, json)| (key, Row { version, json: Some(json) })));
    }

    /// Returns a JSON object with the rows of the selected sections that changed after version `seen`, with
    /// `null` for removed rows. Returns all their rows if `seen` is `None`.
    pub fn changes_since(&self, seen: Option<u64>, is_wanted: impl Fn(&str) -> bool) -> String {
        let sections = self.sections.iter().filter(|(name, _)| is_wanted(name)).filter_map(|(name, rows)| {
            let new =
                rows.iter().filter(|(_, row)| seen.map_or(row.json.is_some(), |seen| row.version > seen));
            let new: Vec<String> = new
                .map(|(key, row)| format!("{}:{}", json!(key), row.json.as_deref().unwrap_or("null")))
                .collect();
            (seen.is_none() || !new.is_empty()).then(|| format!("\"{name}\":{{{}}}", new.join(",")))
        });
        format!("{{{}}}", sections.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_the_newest_state_of_what_it_lacks_for_a_minute() {
        let (mut rows, now) = (Rows::default(), Instant::now());
        for state in ["a1 b1 c1", "a2 b1 c1", "a3 b1"] {
            rows.advance(now);
            rows.set(
                "nodes",
                state.split(' ').map(|row| (row[..1].to_owned(), row[1..].to_owned())).collect(),
            );
        }
        assert_eq!(rows.changes_since(None, |_| true), r#"{"nodes":{"a":3,"b":1}}"#);
        assert_eq!(rows.changes_since(Some(1), |_| true), r#"{"nodes":{"a":3,"c":null}}"#);
        assert_eq!(rows.changes_since(Some(3), |_| true), "{}");
        assert_eq!([0, 1, 3, 4].map(|version| rows.can_resume_from(version)), [false, true, true, false]);
        rows.advance(now + RESUME_WINDOW * 2);
        assert!(!rows.can_resume_from(3) && rows.sections["nodes"].len() == 2);
    }
}
