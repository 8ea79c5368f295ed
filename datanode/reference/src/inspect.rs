//! `datanode inspect DIR`: reports from the segment files which node wrote what, independently of the leases.
//!
//! The command reads only the shared directory, and may run while datanodes write. It prints one line of JSON
//! per segment, ordered by region and epoch, with the fields `region`, `epoch`, `node`, `sealed`, `previous`
//! (the preceding segment), `puts`, `counted` (the puts that belong to the region, or `null` if the segment
//! is not in the chain), and the put positions `first` and `last`.
//!
//! The command fails if a put does not match its segment's epoch and node, if positions are missing or
//! duplicated, if the epochs in the chain do not increase, or if the segment of the region's latest writer is
//! missing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind, Result, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use datanode::{Epoch, RegionId};

use super::marker::{self, EpochMarker};
use super::record::Put;
use super::segment::{SegmentPart, Segments};

/// The arguments of `datanode inspect`.
#[derive(Args, Debug)]
pub struct InspectOptions {
    /// The directory that stores the regions, as given to `datanode run --shared`
    #[arg(value_name = "DIR")]
    shared: PathBuf,
}

#[cfg(test)]
impl InspectOptions {
    /// Returns options that inspect the directory `shared`.
    pub fn new(shared: &Path) -> InspectOptions {
        InspectOptions { shared: shared.to_owned() }
    }
}

/// Writes one line of JSON to `out` for each segment in the shared directory.
///
/// # Errors
/// The files cannot be read, or are inconsistent. `out` keeps the lines written before the error.
pub fn inspect(options: &InspectOptions, out: &mut impl Write) -> Result<()> {
    let named = |error: Error| {
        let path = options.shared.display();
        Error::new(
            error.kind(),
            format!("cannot read {path}: {error}. Pass the datanodes' --shared directory"),
        )
    };
    let mut regions = BTreeSet::new();
    let markers = std::fs::read_dir(options.shared.join(marker::FOLDER)).into_iter().flatten();
    for entry in std::fs::read_dir(&options.shared).map_err(named)?.chain(markers) {
        let name = entry?.file_name();
        regions.extend(name.to_str().and_then(|name| name.parse().ok()).map(RegionId));
    }
    regions.into_iter().try_for_each(|region| inspect_region(&options.shared, region, out))
}

fn inspect_region(shared: &Path, region: RegionId, out: &mut impl Write) -> Result<()> {
    let segments = Segments::new(shared, region);
    let led = EpochMarker::new(shared, region).newest()?;
    let parts = segments.parts(Epoch(u64::MAX))?;
    let mut counted: BTreeMap<Epoch, SegmentPart> = parts.iter().map(|part| (part.epoch, *part)).collect();
    let mut position = 0;
    for epoch in segments.epochs()?.into_iter().rev() {
        let beginning = segments.read_head(epoch)?;
        let node = beginning.header.owner.node;
        let Some((seal, begin)) = beginning.seal else {
            writeln!(
                out,
                "{{\"region\":{region},\"epoch\":{epoch},\"node\":{node},\"sealed\":false,\"previous\":null,\
                 \"puts\":0,\"counted\":null,\"first\":null,\"last\":null}}"
            )?;
            continue;
        };
        let whole = SegmentPart { epoch, begin, end: None, position: seal.position };
        let mut foreign = None;
        let check_node = |put: Put<'_>| foreign = foreign.or((put.node != node).then_some(put.node));
        let puts = segments.read_puts(&whole, begin, seal.position, check_node)?.count;
        if let Some(foreign) = foreign {
            let why = format!(
                "region {region}: the segment of epoch {epoch} belongs to datanode {node}, but contains a \
                 put of datanode {foreign}"
            );
            return Err(Error::new(ErrorKind::InvalidData, why));
        }
        let of_region = match counted.remove(&epoch) {
            None => None,
            Some(part) if part.position != position => {
                let why = format!(
                    "region {region}: the segment of epoch {epoch} starts after put {}, but should start \
                     after put {position}",
                    part.position
                );
                return Err(Error::new(ErrorKind::InvalidData, why));
            }
            Some(part) => {
                let found = segments.read_puts(&part, begin, position, |_| ())?.count;
                position += found;
                Some(usize::try_from(found).unwrap_or(usize::MAX))
            }
        };
        let number = |number: Option<u64>| number.map_or_else(|| "null".to_owned(), |n| n.to_string());
        writeln!(
            out,
            "{{\"region\":{region},\"epoch\":{epoch},\"node\":{node},\"sealed\":true,\"previous\":{},\
             \"puts\":{},\"counted\":{},\"first\":{},\"last\":{}}}",
            seal.previous,
            puts,
            of_region.map_or_else(|| "null".to_owned(), |found| found.to_string()),
            number((puts > 0).then(|| seal.position + 1)),
            number((puts > 0).then(|| seal.position + puts)),
        )?;
    }
    // The marker was read before the segments, so the segment that it names must exist even if a datanode is
    // running.
    let is_missing = |led: &Epoch| match led {
        Epoch(0) => parts.is_empty(),
        led => !segments.read_head(*led).is_ok_and(|beginning| beginning.seal.is_some()),
    };
    match led.filter(is_missing) {
        None => Ok(()),
        Some(led) => {
            let why = format!(
                "region {region} had a writer under epoch {led}, but the segment of that epoch is missing"
            );
            Err(Error::new(ErrorKind::InvalidData, why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Header, Owner, Record, Seal};

    /// Writes a segment with the given `(node, position)` puts. Returns its length, or 0 if it has no seal.
    fn segment(segments: &Segments, epoch: u64, seal: Option<Seal>, puts: &[(u64, u64)]) -> u64 {
        let owner = Owner { node: epoch, directory: epoch };
        segments.claim(Header { region: RegionId(1), epoch: Epoch(epoch), owner }).unwrap();
        let Some(seal) = seal else { return 0 };
        let (mut file, mut end) = segments.seal(Epoch(epoch), seal).unwrap();
        for (node, position) in puts {
            let (key, value) = (b"k".into(), b"v".into());
            let put = Put {
                epoch: Epoch(epoch),
                node: *node,
                position: *position,
                key,
                value,
                taking: None,
                is_delete: false,
            };
            let frame = Record::Put(put).frame();
            end += u64::try_from(frame.len()).unwrap();
            file.write_all(&frame).unwrap();
        }
        end
    }

    fn run_inspect(place: &Path) -> (String, Result<()>) {
        let mut out = Vec::new();
        let result = inspect(&InspectOptions { shared: place.to_owned() }, &mut out);
        (String::from_utf8(out).unwrap(), result)
    }

    /// Checks the output for counted puts, a late put and an unsealed claim, and that a put from the wrong
    /// node is an error.
    #[test]
    fn segments_are_described_and_contradictions_found() {
        let place = tempfile::tempdir().unwrap();
        let segments = Segments::new(place.path(), RegionId(1));
        let seal = |previous, counted, position| Seal { previous: Epoch(previous), counted, position };
        let counted = segment(&segments, 1, Some(seal(0, 0, 0)), &[(1, 1), (1, 2)]);
        let mut late = segments.open_writable(Epoch(1), counted).unwrap();
        let (key, value) = (b"k".into(), b"late".into());
        let put = Put { epoch: Epoch(1), node: 1, position: 3, key, value, taking: None, is_delete: false };
        late.write_all(&Record::Put(put).frame()).unwrap();
        segment(&segments, 2, None, &[]);
        segment(&segments, 3, Some(seal(1, counted, 2)), &[(3, 3)]);
        let (text, result) = run_inspect(place.path());
        result.unwrap();
        let lines: Vec<_> = text.lines().collect();
        let expected = [
            r#"{"region":1,"epoch":1,"node":1,"sealed":true,"previous":0,"puts":3,"counted":2,"first":1,"last":3}"#,
            r#"{"region":1,"epoch":2,"node":2,"sealed":false,"previous":null,"puts":0,"counted":null,"first":null,"last":null}"#,
            r#"{"region":1,"epoch":3,"node":3,"sealed":true,"previous":1,"puts":1,"counted":1,"first":3,"last":3}"#,
        ];
        assert_eq!(lines, expected);

        segment(&segments, 4, Some(seal(1, counted, 2)), &[(3, 3)]);
        let error = run_inspect(place.path()).1.unwrap_err().to_string();
        assert!(error.contains("epoch 4 belongs to datanode 4, but contains a put of datanode 3"), "{error}");
    }
}
