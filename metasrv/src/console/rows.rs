//! The rows of the first page, each with the version at which it last changed.
//!
//! A reader is nothing but a version. What it lacks are the rows with a higher one, each in its newest state. So a slow reader needs no queue, and
//! one that returns needs no log of changes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

/// A reader can go on from a version for so long. Removed rows are remembered just as long.
const KEPT: Duration = Duration::from_secs(60);

struct Row {
    version: u64,
    /// `None`: it was removed.
    json: Option<String>,
}

/// See the module.
#[derive(Default)]
pub struct Rows {
    /// Rows by section and key.
    sections: BTreeMap<&'static str, BTreeMap<String, Row>>,
    /// When each version was begun that a reader can go on from, the present one last.
    begun: VecDeque<Instant>,
    version: u64,
}

impl Rows {
    /// The present version.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Begins the next version.
    pub fn advance(&mut self, now: Instant) {
        self.version += 1;
        self.begun.push_back(now);
        self.begun.retain(|begun| now - *begun <= KEPT);
        let forgotten = self.version - self.begun.len() as u64;
        for rows in self.sections.values_mut() {
            rows.retain(|_, row| row.json.is_some() || row.version > forgotten);
        }
    }

    /// Whether a reader can go on from this version.
    pub fn has(&self, version: u64) -> bool {
        self.version.checked_sub(version).is_some_and(|behind| behind < self.begun.len() as u64)
    }

    /// From now on a section has these rows: a key and JSON each.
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

    /// A JSON object of the wanted sections: their rows that have changed since a version, with null for a removed one; or all of their rows.
    pub fn since(&self, seen: Option<u64>, is_wanted: impl Fn(&str) -> bool) -> String {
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
        assert_eq!(rows.since(None, |_| true), r#"{"nodes":{"a":3,"b":1}}"#);
        assert_eq!(rows.since(Some(1), |_| true), r#"{"nodes":{"a":3,"c":null}}"#);
        assert_eq!(rows.since(Some(3), |_| true), "{}");
        assert_eq!([0, 1, 3, 4].map(|version| rows.has(version)), [false, true, true, false]);
        rows.advance(now + KEPT * 2);
        assert!(!rows.has(3) && rows.sections["nodes"].len() == 2);
    }
}
