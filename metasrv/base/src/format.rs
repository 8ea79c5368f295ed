//! Formats durations, counts, lists and names for messages to operators.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use metasrv_proto::admin::AutoSharding;

/// Formats a duration, for example as `0.4 s`, `9m 51s` or `2h 5m`.
pub fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        0..60 => format!("{:.1} s", time.as_secs_f64()),
        seconds @ 60..3_600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds => format!("{}h {}m", seconds / 3_600, seconds / 60 % 60),
    }
}

/// Formats a count with its noun, for example `1 region` or `4 regions`.
pub fn format_count(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Formats a list of which at most five items are named, for example `a, b and c` or `a, b, c, d, e and 7
/// more`.
pub fn format_list<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let mut named: Vec<String> = items.by_ref().take(5).map(|item| item.to_string()).collect();
    let last = match items.count() {
        0 => named.pop().unwrap_or_default(),
        more => format!("{more} more"),
    };
    if named.is_empty() { last } else { format!("{} and {last}", named.join(", ")) }
}

/// Formats names after their noun, for example `datanode 3` or `datanodes 3 and 4`.
pub fn format_named<T: Display>(noun: &str, names: impl IntoIterator<Item = T>) -> String {
    let names: Vec<T> = names.into_iter().collect();
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, format_list(names))
}

/// Maximum number of existing names that a message lists. Covers all event kinds.
const MAX_LISTED_NAMES: usize = 80;

/// Returns the name in `existing` that `wanted` most likely misspells. Case and separators are ignored.
pub fn closest_name<'a>(wanted: &str, existing: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let normalize = |name: &str| name.to_lowercase().replace(['-', ' '], "_");
    let wanted = normalize(wanted);
    // Short names, such as m1 and m4, are all within one edit of each other.
    let max_edits = (wanted.chars().count() / 3).min(2);
    let edits =
        existing.into_iter().map(|name| (strsim::damerau_levenshtein(&wanted, &normalize(name)), name));
    edits.filter(|(edits, _)| *edits <= max_edits).min().map(|(_, name)| name)
}

/// Describes a name that matches nothing, for example `there is no group "ordres". Did you mean orders?
/// Existing groups: logs, orders`. The plural of `noun` must end in a plain `s`.
pub fn unknown_name<T: Display>(noun: &str, wanted: &str, existing: impl IntoIterator<Item = T>) -> String {
    let mut names: Vec<String> = existing.into_iter().map(|name| name.to_string()).collect();
    names.retain(|name| !name.is_empty());
    names.sort_unstable();
    names.dedup();
    let guess = closest_name(wanted, names.iter().map(String::as_str));
    let guess = guess.map(|name| format!(" Did you mean {name}?")).unwrap_or_default();
    format!("there is no {noun} {wanted:?}.{guess} {}", list_existing(noun, &names))
}

/// Describes an id that matches nothing, for example `there is no datanode 9. Existing datanodes: 1, 2, 3`.
pub fn unknown_id(noun: &str, wanted: u64, existing: impl IntoIterator<Item = u64>) -> String {
    let ids = Vec::from_iter(BTreeSet::from_iter(existing));
    format!("there is no {noun} {wanted}. {}", list_existing(noun, &ids))
}

fn list_existing<T: Display>(noun: &str, existing: &[T]) -> String {
    let named: Vec<String> = existing.iter().take(MAX_LISTED_NAMES).map(T::to_string).collect();
    match existing.len() - named.len() {
        0 if named.is_empty() => format!("There are no {noun}s"),
        0 => format!("Existing {noun}s: {}", named.join(", ")),
        more => format!("Existing {noun}s: {} and {more} more", named.join(", ")),
    }
}

/// Returns a warning if some of the `wanted` zones are not among the zones of the datanodes. It lists the zones that exist.
pub fn unknown_zones_warning(
    wanted: &[String],
    existing: impl IntoIterator<Item = String>,
) -> Option<String> {
    const MAX_LISTED: usize = 32;
    let existing: BTreeSet<String> = existing.into_iter().filter(|zone| !zone.is_empty()).collect();
    let unknown: Vec<&str> =
        wanted.iter().filter(|zone| !existing.contains(*zone)).map(String::as_str).collect();
    if unknown.is_empty() {
        return None;
    }
    let named: Vec<&str> = existing.iter().take(MAX_LISTED).map(String::as_str).collect();
    let existing = match existing.len() {
        0 => "no datanode has a zone".to_owned(),
        1..=MAX_LISTED => format!("existing zones: {}", named.join(", ")),
        all => format!("existing zones: {} and {} more", named.join(", "), all.saturating_sub(MAX_LISTED)),
    };
    let effect = if unknown.len() == wanted.len() {
        ", so the keyspace's regions cannot be placed or failed over"
    } else {
        ""
    };
    Some(format!("no datanode is in zone {}{effect} ({existing})", unknown.join(", ")))
}

/// Returns the name of a sharding mode, as `metactl` accepts and prints it.
pub fn sharding_mode_name(auto: AutoSharding) -> &'static str {
    match auto {
        AutoSharding::Unspecified | AutoSharding::Advise => "advise",
        AutoSharding::On => "on",
        AutoSharding::Off => "off",
    }
}

/// Names a sidecar, as in `rooms@web-1`, with the first of `hosts` that is set. Returns `None` unless the datanode serves
/// one keyspace, whose name is also the id of its storage.
pub fn sidecar_name(keyspaces: &[String], storage: &str, hosts: [&str; 3]) -> Option<String> {
    const MAX_HOST_CHARS: usize = 63;
    let host = hosts.into_iter().find(|host| !host.is_empty()).unwrap_or_default();
    (keyspaces == [storage]).then(|| format!("{storage}@{host:.MAX_HOST_CHARS$}"))
}

/// Appends the last six digits of a sidecar's id to its [name](sidecar_name), as in `rooms@web-1/686345`. That tells the
/// sidecars of one host apart.
pub fn short_name(name: &str, id: u64) -> String {
    let digits = id.to_string();
    format!("{name}/{}", digits.get(digits.len().saturating_sub(6)..).unwrap_or_default())
}

/// Returns whether `text` is a sidecar's name, alone or followed by `/` and the end of its id.
pub fn names_sidecar(text: &str, name: &str, id: u64) -> bool {
    let is_end = |digits: &str| !digits.is_empty() && id.to_string().ends_with(digits);
    text.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.strip_prefix('/').is_some_and(is_end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_name_comes_with_the_existing_names() {
        assert_eq!(
            unknown_name("group", "ordres", ["orders", "", "logs", "orders"]),
            "there is no group \"ordres\". Did you mean orders? Existing groups: logs, orders"
        );
        assert_eq!(
            unknown_name("replica", "m4", ["m1"]),
            "there is no replica \"m4\". Existing replicas: m1"
        );
        assert_eq!(unknown_id("datanode", 9, []), "there is no datanode 9. There are no datanodes");
        assert!(unknown_id("region", 99, 1..=86).ends_with("79, 80 and 6 more"));
    }

    #[test]
    fn they_read_as_one_says_them() {
        let times = [400, 591_700, 7_500_000].map(|ms| format_duration(Duration::from_millis(ms)));
        assert_eq!(times, ["0.4 s", "9m 51s", "2h 5m"]);
        assert_eq!([0, 1].map(|count| format_count(count, "region")), ["0 regions", "1 region"]);
        assert_eq!(
            [1, 3, 7].map(|last| format_list(1..=last)),
            ["1", "1, 2 and 3", "1, 2, 3, 4, 5 and 2 more"]
        );
    }
}
