//! `metactl keyspace locate`: shows the region, datanode and writer of keys or hashes.

use std::io::IsTerminal as _;

use metasrv_core::keyspace::HASH_BYTES;
use metasrv_proto::admin::{Region, Route};
use metasrv_proto::key_text::{format_bound, format_hex, format_key};
use metasrv_report::keyspace::{WriterState, find_region};
use metasrv_report::text::cell;
use metasrv_settings::shell::quote;
use serde::Serialize;

use super::keys::{is_hashed, parse_key};
use super::{describe_down, key_list, optional_regions};
use crate::cli::LocateKeys;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_list, print_stderr};
use crate::session::Session;

/// Maximum number of keys per call. This is the replica's limit.
const MAX_KEYS_PER_CALL: usize = 1_000;

/// Maximum total size of the keys in one call, well below the limit for a gRPC message.
const MAX_BYTES_PER_CALL: usize = 256 << 10;

/// The region and datanode that hold a key.
#[derive(Serialize)]
struct LocatedRow {
    /// The key, as text or as `0x` and hexadecimal digits.
    key: String,
    /// Id of the region that contains the key.
    region_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    /// Address of the datanode that holds the region.
    node_addr: String,
    /// The region's epoch, which increases whenever the region gets a new writer.
    epoch: u64,
    /// Age of the replica's cached copy of the route. Present only if no replica can reach etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
    #[serde(flatten)]
    writer: WriterState,
    /// The key's hash, which determines its region in a hash keyspace. Null in a range keyspace.
    hash: Option<String>,
}

impl Row for LocatedRow {
    const COLUMNS: &'static [Column<LocatedRow>] = &[
        Column { title: "KEY", visibility: Visibility::Always, cell: |row, _| cell(&row.key) },
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "WRITER", visibility: Visibility::Always, cell: |row, _| row.writer.describe() },
        Column { title: "NODE ADDR", visibility: Visibility::Always, cell: |row, _| cell(&row.node_addr) },
        Column { title: "EPOCH", visibility: Visibility::Always, cell: |row, _| row.epoch.to_string() },
        Column {
            title: "HASH",
            visibility: Visibility::WideIfSet,
            cell: |row, _| row.hash.clone().unwrap_or_default(),
        },
    ];
}

impl LocatedRow {
    fn new(key: &[u8], is_hash: bool, route: Route, regions: &[Region], age_ms: Option<u64>) -> LocatedRow {
        let range = route.range.filter(|range| range.hashed);
        LocatedRow {
            key: format_bound(key, is_hash),
            region_id: route.region_id,
            node_id: route.node_id,
            node_addr: route.node_addr,
            epoch: route.epoch,
            age_ms,
            writer: find_region(regions, route.region_id).map(WriterState::from).unwrap_or_default(),
            hash: range.map(|range| if is_hash { format_hex(key) } else { format_hex(&range.place(key)) }),
        }
    }
}

/// Locates the keys on the command line or, without any, those on standard input.
pub async fn run(session: &Session, args: LocateKeys) -> Result<(), Failure> {
    let keys = read_keys(&args)?;
    // Waiting for standard input does not count against the time limit.
    let session = &session.with_new_deadline();
    let (routes, age_ms) = match args.hash {
        true => locate_hashes(session, &args.name, &keys).await?,
        false => locate_keys(session, &args.name, &keys).await?,
    };
    let age_ms = crate::route::note_age(age_ms);
    if let Some(key) = keys.iter().find(|key| key.len() == HASH_BYTES && args.keys.contains(&format_hex(key)))
        && !args.hash
        && is_hashed(&routes)
    {
        print_stderr(&format!("note: {} is taken as a key. If it is a hash, add --hash", format_hex(key)));
    }
    let is_incomplete = routes.iter().any(|route| route.region_id == 0);
    let only_node =
        routes.first().map(|route| route.node_id).filter(|id| routes.iter().all(|it| it.node_id == *id));
    let regions = optional_regions(session, only_node).await;
    let row = |(key, route): (&Vec<u8>, Route)| LocatedRow::new(key, args.hash, route, &regions, age_ms);
    let rows: Vec<LocatedRow> = keys.iter().zip(routes).map(row).collect();
    print_list(&rows, session.format)?;
    if is_incomplete {
        let why = format!("keyspace {} is being created or dropped, so some keys have no region", args.name);
        return Err(Failure::new(Exit::NotFound, why));
    }
    if let Some(note) =
        describe_down(rows.iter().filter(|row| row.writer.is_down()).count(), rows.len(), "key")
    {
        print_stderr(&format!("warning: {note}"));
    }
    Ok(())
}

fn read_keys(args: &LocateKeys) -> Result<Vec<Vec<u8>>, Failure> {
    let stdin = std::io::stdin();
    if !args.keys.is_empty() {
        if args.keys == ["-"] && !args.literal.text {
            print_stderr("note: - is taken as a key. To read keys from standard input, omit it");
        }
        return args.keys.iter().map(|word| parse_key(word, args.literal)).collect();
    }
    let list = match stdin.is_terminal() {
        true => key_list::KeyList::default(),
        false => key_list::read(stdin.lock(), args.literal).map_err(|why| {
            Failure::new(Exit::Usage, format!("cannot read keys from standard input: {why}"))
        })?,
    };
    if list.keys.is_empty() {
        let example = format!("metactl keyspace locate {} < keys.txt", quote(&args.name));
        return Err(Failure::new(Exit::Usage, "no keys were given")
            .with_advice(format!("Pass keys as arguments, or one per line on standard input: `{example}`")));
    }
    if let Some(line) = list.first_trimmed_line {
        print_stderr(&format!(
            "note: whitespace around keys is ignored, first in line {line}. To keep it, add --text"
        ));
    }
    Ok(list.keys)
}

/// Returns the route of each key, and the age of the oldest response in milliseconds.
async fn locate_keys(session: &Session, name: &str, keys: &[Vec<u8>]) -> Result<(Vec<Route>, u64), Failure> {
    let longest = keys.iter().map(Vec::len).max().unwrap_or(0);
    let per_call = (MAX_BYTES_PER_CALL / longest.max(1)).clamp(1, MAX_KEYS_PER_CALL);
    let (mut routes, mut age_ms) = (Vec::with_capacity(keys.len()), 0);
    for batch in keys.chunks(per_call) {
        let found = session.keyspaces().locate(name, batch.to_vec()).await?;
        routes.extend(found.routes);
        age_ms = age_ms.max(found.age_ms);
    }
    Ok((routes, age_ms))
}

/// Returns the route of each hash, and the age of the routes in milliseconds.
async fn locate_hashes(
    session: &Session,
    name: &str,
    hashes: &[Vec<u8>],
) -> Result<(Vec<Route>, u64), Failure> {
    if let Some(wrong) = hashes.iter().find(|hash| hash.len() != HASH_BYTES) {
        let what = format!("{} is not a hash, which is 0x and 16 hexadecimal digits", format_key(wrong));
        return Err(Failure::new(Exit::Usage, what).with_advice("To locate a key, omit --hash."));
    }
    let found = session.keyspaces().show(name).await?;
    if !found.routes.is_empty() && !is_hashed(&found.routes) {
        return Err(Failure::new(Exit::Usage, format!("{name} is a range keyspace, so its bounds are keys"))
            .with_advice("Omit --hash."));
    }
    let route_of = |hash: &Vec<u8>| {
        // The routes are sorted by their first hash.
        let after =
            found.routes.partition_point(|it| it.range.as_ref().is_some_and(|range| range.start <= *hash));
        let route = after.checked_sub(1).and_then(|at| found.routes.get(at));
        route.filter(|it| it.range.as_ref().is_some_and(|range| range.has(hash))).cloned().unwrap_or_default()
    };
    Ok((hashes.iter().map(route_of).collect(), found.age_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    #[test]
    fn json_field_names_are_stable() {
        let route = Route { region_id: 7, node_id: 2, epoch: 3, ..Route::default() };
        let regions = [Region { region_id: 7, writer: "none".to_owned(), ..Region::default() }];
        let json = render_json(&LocatedRow::new(b"user-17", false, route, &regions, None), Format::Jsonl);
        let expected = concat!(
            r#"{"key":"user-17","region_id":7,"node_id":2,"node_addr":"","epoch":3,"#,
            r#""writer":"none","writable":false,"hash":null}"#,
            "\n"
        );
        assert_eq!(json.as_deref(), Ok(expected));
    }
}
