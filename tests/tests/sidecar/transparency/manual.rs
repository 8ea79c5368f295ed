//! [`Manual`]: the closed list of differences in docs/reference/sidecar.md, and the limits of a head.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

const PAGE: &str = include_str!("../../../../docs/reference/sidecar.md");
const LIMITS: &str = include_str!("../../../../docs/reference/limits.md");

pub struct Manual {
    /// The words in backquotes of each difference, in lower case.
    differences: BTreeMap<&'static str, Vec<String>>,
    /// The differences that have explained an observation.
    used: Mutex<BTreeSet<&'static str>>,
    pub max_headers: usize,
    pub max_head_bytes: usize,
}

impl Manual {
    pub fn read() -> Manual {
        let (_, table) = PAGE.split_once("\n| Difference |").expect("the manual lists the differences");
        let rows = table.lines().skip(2).map_while(|row| row.strip_prefix("| ")?.split_once(" | "));
        let quoted = |text: &str| text.split('`').skip(1).step_by(2).map(str::to_ascii_lowercase).collect();
        let (_, head) =
            LIMITS.split_once("\n| Head of a request").expect("the manual has the limits of a head");
        let mut numbers = head.split(' ').filter_map(|word| word.parse::<usize>().ok());
        Manual {
            differences: rows.map(|(name, text)| (name, quoted(text))).collect(),
            used: Mutex::default(),
            max_head_bytes: numbers.next().unwrap() << 10,
            max_headers: numbers.next().unwrap(),
        }
    }

    /// Returns whether an observation that `fits` a difference is explained, because the manual lists that.
    pub fn allows(&self, difference: &'static str, fits: bool) -> bool {
        let allows = fits && self.differences.contains_key(difference);
        self.used.lock().unwrap().extend(allows.then_some(difference));
        allows
    }

    /// Like [`Manual::allows`], if the difference names the header. A name that ends with `-` or `_` is a prefix.
    pub fn allows_for(&self, difference: &'static str, header: &str, fits: bool) -> bool {
        let names = |it: &String| it == header || (it.ends_with(['-', '_']) && header.starts_with(it));
        self.allows(difference, fits && self.differences.get(difference).into_iter().flatten().any(names))
    }

    /// Returns the listed differences that no observation has needed.
    pub fn unused(&self) -> Vec<&'static str> {
        let used = self.used.lock().unwrap();
        self.differences.keys().copied().filter(|name| !used.contains(name)).collect()
    }
}
