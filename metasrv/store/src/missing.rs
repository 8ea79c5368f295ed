//! Builds the messages for a name or id that matches nothing. Each names a few of those that exist.

use std::cmp::Reverse;
use std::fmt::Display;

use metasrv_base::format::{format_count, format_list};

/// Maximum number of existing names in one message.
pub const MAX_NAMED: usize = 5;

/// Length at which the requested name is cut, in characters. No valid name is longer.
const MAX_NAME_CHARS: usize = 64;

/// Returns the message for a `noun` called `name` that is not among `existing`.
pub fn named<T: Display>(noun: &str, name: impl Display, existing: impl IntoIterator<Item = T>) -> String {
    let mut existing = existing.into_iter();
    let sample: Vec<T> = existing.by_ref().take(MAX_NAMED).collect();
    let total = sample.len().saturating_add(existing.count());
    format!("there is no {noun} {name}; {}", describe_existing(noun, &sample, total))
}

/// Returns the message for a region id that is not among `ids`.
pub fn region<T: Display>(id: impl Display, ids: impl IntoIterator<Item = T>) -> String {
    format!("{}. Run `metactl region list`", named("region", id, ids))
}

/// Returns the message for a keyspace that is not among `names`. The most similar names come first.
pub fn keyspace<T: AsRef<str>>(name: &str, names: impl IntoIterator<Item = T>) -> String {
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    let mut names: Vec<T> = names.into_iter().filter(|other| other.as_ref() != name).collect();
    let shared_prefix = |other: &str| other.bytes().zip(name.bytes()).take_while(|(a, b)| a == b).count();
    names.sort_by_cached_key(|other| (Reverse(shared_prefix(other.as_ref())), other.as_ref().to_owned()));
    let message = named("keyspace", name.escape_debug(), names.iter().map(AsRef::as_ref));
    if names.len() > MAX_NAMED { format!("{message}. Run `metactl keyspace list`") } else { message }
}

/// Describes `total` objects, of which `sample` names up to [`MAX_NAMED`].
pub fn describe_existing<T: Display>(noun: &str, sample: &[T], total: usize) -> String {
    let names = format_list(sample.iter().take(MAX_NAMED));
    match total {
        0 => format!("no {noun}s exist"),
        1 => format!("the only {noun} is {names}"),
        _ if total <= sample.len().min(MAX_NAMED) => format!("the {noun}s are {names}"),
        _ => format!("there are {}, including {names}", format_count(total, noun)),
    }
}

/// Formats names after their noun, for example `datanode 3` or `datanodes 3 and 4`.
pub fn format_named<T: Display>(noun: &str, names: impl IntoIterator<Item = T>) -> String {
    let names: Vec<T> = names.into_iter().collect();
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, format_list(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_names_are_listed_up_to_a_limit() {
        assert_eq!(named("replica", "m9", [""; 0]), "there is no replica m9; no replicas exist");
        assert_eq!(named("replica", "m9", ["m1"]), "there is no replica m9; the only replica is m1");
        assert_eq!(named("datanode", 9, 1..=3), "there is no datanode 9; the datanodes are 1, 2 and 3");
        assert_eq!(
            region(0, 1..=900),
            "there is no region 0; there are 900 regions, including 1, 2, 3, 4 and 5. Run `metactl region list`"
        );
    }

    #[test]
    fn the_most_similar_keyspace_comes_first() {
        let message = keyspace("ordres", ["a", "b", "c", "d", "e", "orders"]);
        assert!(
            message.contains("including orders, a, b, c and d. Run `metactl keyspace list`"),
            "{message}"
        );
        assert!(keyspace("a\u{202e}", ["b"]).is_ascii());
    }
}
