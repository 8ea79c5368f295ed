//! Divides the regions of a keyspace into the cells of a strip, and finds the key ranges without a writer.

use std::ops::Range;

use metasrv_core::health_verdict::Writer;
use metasrv_proto::admin::KeyRange;
use metasrv_proto::key_text::format_bound;
use serde::Serialize;

/// Maximum number of unwritable key ranges that are listed.
const MAX_OUTAGES: usize = 20;

/// One region of a keyspace, with the state that the leader reported.
#[derive(Default)]
pub struct Segment {
    /// The region's id.
    pub region_id: u64,
    /// The datanode that holds the region.
    pub node_id: u64,
    /// The keys that the region owns.
    pub range: KeyRange,
    /// Reads and writes per second. `None` if unknown.
    pub load: Option<u64>,
    /// The state of the region's writer. `None` if unknown.
    pub writer: Option<Writer>,
}

/// A run of adjacent regions.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub struct Cell {
    /// Number of regions of the keyspace before this run.
    position: usize,
    regions: usize,
    #[serde(flatten)]
    bounds: Bounds,
    /// The busiest region of the run. `node_id` and `load` are those of this region.
    region_id: u64,
    node_id: u64,
    load: Option<u64>,
    without_writer: usize,
    in_doubt: usize,
}

/// The bounds of a key range, in the notation of `metactl`. A missing bound is null.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub struct Bounds {
    start: Option<String>,
    end: Option<String>,
    hashed: bool,
}

impl Bounds {
    /// Returns the bounds from the start of `first` to the end of `last`.
    pub fn spanning(first: &KeyRange, last: &KeyRange) -> Bounds {
        let format = |bound: &[u8]| (!bound.is_empty()).then(|| format_bound(bound, first.hashed));
        Bounds { start: format(&first.start), end: format(&last.end), hashed: first.hashed }
    }
}

/// Adjacent regions of a keyspace, in key order.
pub struct Strip {
    /// Number of regions of the keyspace before the first segment.
    pub position: usize,
    /// One segment for each region.
    pub segments: Vec<Segment>,
}

impl Strip {
    /// Divides the regions into at most `limit` cells, whose sizes differ by at most one region.
    pub fn cells(&self, limit: usize) -> Vec<Cell> {
        let (regions, count) = (self.segments.len(), self.segments.len().min(limit));
        (0..count)
            .filter_map(|index| self.cell(index * regions / count..(index + 1) * regions / count))
            .collect()
    }

    /// Returns the first runs of regions that have no writer or one in doubt, and the number of all such runs.
    pub fn outages(&self) -> (Vec<Cell>, usize) {
        let (mut runs, mut total, mut start) = (Vec::new(), 0, 0);
        for run in self.segments.chunk_by(|one, next| one.writer == next.writer) {
            if run.iter().any(|segment| matches!(segment.writer, Some(Writer::None | Writer::InDoubt))) {
                total += 1;
                if runs.len() < MAX_OUTAGES {
                    runs.extend(self.cell(start..start + run.len()));
                }
            }
            start += run.len();
        }
        (runs, total)
    }

    fn cell(&self, indexes: Range<usize>) -> Option<Cell> {
        let position = self.position + indexes.start;
        let run = self.segments.get(indexes)?;
        let busiest = run.iter().rev().max_by_key(|segment| segment.load)?;
        let count = |writer| run.iter().filter(|segment| segment.writer == Some(writer)).count();
        Some(Cell {
            position,
            regions: run.len(),
            bounds: Bounds::spanning(&run.first()?.range, &run.last()?.range),
            region_id: busiest.region_id,
            node_id: busiest.node_id,
            load: busiest.load,
            without_writer: count(Writer::None),
            in_doubt: count(Writer::InDoubt),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strip(regions: u64) -> Strip {
        let bound =
            |at: u64| if at.is_multiple_of(regions) { Vec::new() } else { format!("k{at:06}").into_bytes() };
        let segment = |at: u64| Segment {
            region_id: at + 1,
            range: KeyRange { start: bound(at), end: bound(at + 1), ..KeyRange::default() },
            load: Some(1),
            writer: Some(Writer::Confirmed),
            ..Segment::default()
        };
        Strip { position: 0, segments: (0..regions).map(segment).collect() }
    }

    #[test]
    fn cells_cover_every_region_once_and_in_key_order() {
        for regions in [0, 1, 127, 128, 129, 100_000] {
            let strip = strip(regions);
            let cells = strip.cells(128);
            assert_eq!(cells.len(), strip.segments.len().min(128));
            assert_eq!(cells.iter().map(|cell| cell.regions).sum::<usize>(), strip.segments.len());
            for pair in cells.windows(2) {
                assert_eq!(pair[0].position + pair[0].regions, pair[1].position);
                assert!(pair[0].bounds.end.is_some() && pair[0].bounds.end == pair[1].bounds.start);
            }
        }
    }

    #[test]
    fn one_busy_or_unwritable_region_of_100_000_stays_visible() {
        let mut strip = strip(100_000);
        strip.segments[50_001].load = Some(900);
        strip.segments[99_999].writer = Some(Writer::None);
        let cells = strip.cells(100);
        assert_eq!((cells[50].region_id, cells[50].load), (50_002, Some(900)));
        assert_eq!((cells[98].without_writer, cells[99].without_writer), (0, 1));
    }

    #[test]
    fn adjacent_unwritable_regions_are_one_range_and_the_list_is_limited() {
        let mut strip = strip(300);
        for (at, segment) in strip.segments.iter_mut().enumerate() {
            segment.writer = Some(if at % 3 == 0 { Writer::Confirmed } else { Writer::None });
        }
        let (listed, total) = strip.outages();
        assert_eq!((listed.len(), total), (MAX_OUTAGES, 100));
        let bounds = Bounds { start: Some("k000001".into()), end: Some("k000003".into()), hashed: false };
        assert_eq!((&listed[0].bounds, listed[0].without_writer), (&bounds, 2));
    }
}
