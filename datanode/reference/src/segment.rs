//! The files of one region: one append-only segment per epoch, linked into a chain by seals.
//!
//! Only the node that was assigned an epoch writes the segment `EPOCH.log`. Every node can read all segments.
//! A segment is created in two steps, whose order fences the previous writer:
//!
//! 1. **Claim.** The file appears atomically with its header, through a hard link that fails if the name is
//!    taken.
//! 2. **Seal.** The claimant reads the previous segment up to its last complete frame, and records that
//!    length. Bytes appended to the previous segment later are not part of the region.
//!
//! The region's content is the chain of seals from the newest sealed segment back to the first. A segment
//! that was claimed but never sealed is in no chain: its claimant died before it acknowledged a write.
//!
//! A take-over (the copy of a split or merge) is atomic, so a seal never counts an unfinished one. Its writer
//! can therefore truncate it after a failed write, and so can the next writer after a crash. That truncation
//! is the only change that a node makes to another node's segment.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, Error, ErrorKind, Read as _, Result, Seek as _, SeekFrom, Write as _};
use std::mem::MaybeUninit;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use datanode::{Epoch, RegionId, private_fs};
use rustix::fs::{Mode, OFlags, RawDir};
use rustix::io::Errno;

use super::io_hooks::before;
use super::record::{self, Header, Put, Record, Seal};

/// Size of the buffer for listing a directory, enough for the names of 680 segments.
const LISTING_BUFFER_BYTES: usize = 32 << 10;

/// Number of digits in the name of a segment.
const EPOCH_DIGITS: usize = 20;

/// Access to the segment files of one region.
#[derive(Clone, Debug)]
pub struct Segments {
    directory: PathBuf,
    region: RegionId,
}

/// The header and seal at the start of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHead {
    /// The segment's region, epoch and writer.
    pub header: Header,
    /// The seal, and the offset of the first put. `None` if the segment is not sealed.
    pub seal: Option<(Seal, u64)>,
    /// Length of the header frame in bytes.
    pub header_bytes: u64,
}

/// The byte range of one segment that belongs to the region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentPart {
    /// Epoch of the segment.
    pub epoch: Epoch,
    /// Offset of the segment's first put.
    pub begin: u64,
    /// End offset, as recorded in the next segment's seal. `None` for the newest segment.
    pub end: Option<u64>,
    /// Position of the last put before this segment.
    pub position: u64,
}

/// The result of reading the puts of one segment.
#[derive(Debug)]
pub struct PutsSummary {
    /// Number of puts that were read.
    pub count: u64,
    /// Offset just past the last complete put.
    pub end: u64,
    /// Whether an unfinished take-over begins at `end`.
    pub has_torn_copy: bool,
}

/// Opens a regular file for reading. Other file types are rejected, because a FIFO could block the reader
/// forever.
///
/// # Errors
/// The file cannot be opened, or is not a regular file. The error includes the path.
pub fn open_readable(path: &Path) -> Result<File> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or(0);
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let file = file.map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(damage_error(path, "not a regular file")) }
}

fn damage_error(path: &Path, why: &str) -> Error {
    Error::new(ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

/// How much of a take-over's copy a segment contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyState {
    Complete,
    /// The segment ends before the last pair.
    Torn,
    /// Another take-over begins before the last pair.
    Restarted,
}

/// Checks whether `rest`, the frames after a take-over's header, starts with all `pairs` copied pairs.
fn copy_state(mut rest: &[u8], pairs: u64) -> CopyState {
    for _ in 0..pairs {
        match record::next_frame(&mut rest) {
            Some((Record::Put(Put { taking: None, .. }), _)) => {}
            Some(_) => return CopyState::Restarted,
            None => return CopyState::Torn,
        }
    }
    CopyState::Complete
}

impl Segments {
    /// Returns a handle to the segments of `region` in the shared directory, without touching the file
    /// system.
    pub fn new(shared: &Path, region: RegionId) -> Segments {
        Segments { directory: shared.join(region.to_string()), region }
    }

    /// Returns all claimed epochs, newest first, including every claim that completed before the call.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn epochs(&self) -> Result<Vec<Epoch>> {
        let mut epochs = Vec::new();
        self.list(|epoch| epochs.push(epoch))?;
        epochs.sort_unstable_by(|a, b| b.cmp(a));
        Ok(epochs)
    }

    /// Returns the newest claimed epoch, or 0 if there is none.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest_epoch(&self) -> Result<Epoch> {
        let mut newest = Epoch(0);
        self.list(|epoch| newest = newest.max(epoch))?;
        Ok(newest)
    }

    /// Calls `take` with the epoch of each segment, in any order. Does not allocate, because every put lists
    /// the directory and every migration adds a segment.
    fn list(&self, mut take: impl FnMut(Epoch)) -> Result<()> {
        before("list", &self.directory)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = match rustix::fs::open(&self.directory, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            opened => opened?,
        };
        let mut buffer = [MaybeUninit::uninit(); LISTING_BUFFER_BYTES];
        let mut entries = RawDir::new(directory, &mut buffer);
        while let Some(entry) = entries.next() {
            let entry = match entry {
                // The region's directory was removed during the listing.
                Err(Errno::NOENT) => break,
                entry => entry?,
            };
            let digits = entry.file_name().to_str().ok().and_then(|name| name.strip_suffix(".log"));
            let digits = digits.filter(|digits| digits.len() == EPOCH_DIGITS);
            if let Some(epoch) = digits.and_then(|digits| digits.parse().ok()) {
                take(Epoch(epoch));
            }
        }
        Ok(())
    }

    /// Claims an epoch by creating its segment, unless that exists already. Returns the stored header, which
    /// names the actual owner.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn claim(&self, header: Header) -> Result<Header> {
        let path = self.path(header.epoch);
        before("claim", &path)?;
        if !path.exists() {
            self.make_directory()?;
            // The segment's header then shows whether this node or another one created it.
            private_fs::publish(&path, |file| file.write_all(&Record::Header(header).frame()))
                .map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        }
        before("sync the claim", &path)?;
        // Sync even if the segment existed: the process that created it may have died before syncing.
        File::open(&self.directory)?.sync_all()?;
        Ok(self.read_head(header.epoch)?.header)
    }

    /// Returns the directory that holds the region's segments.
    pub fn folder(&self) -> &Path {
        &self.directory
    }

    fn make_directory(&self) -> Result<()> {
        let is_new = private_fs::create_dir(&self.directory)?;
        self.directory.parent().filter(|_| is_new).map_or(Ok(()), |shared| File::open(shared)?.sync_all())
    }

    /// Syncs the segment of `epoch` to disk, regardless of which node wrote it. Does nothing for epoch 0.
    ///
    /// # Errors
    /// The segment cannot be opened or synced.
    pub fn sync(&self, epoch: Epoch) -> Result<()> {
        if epoch == Epoch(0) {
            return Ok(());
        }
        let path = self.path(epoch);
        before("sync", &path)?;
        open_readable(&path)?.sync_data()
    }

    /// Writes the seal of a claimed segment. Only the claimant may call this. Returns the open file and the
    /// offset of its first put.
    ///
    /// # Errors
    /// The seal is not durable, but may be visible.
    pub fn seal(&self, epoch: Epoch, seal: Seal) -> Result<(File, u64)> {
        let header_bytes = self.read_head(epoch)?.header_bytes;
        let mut file = self.open_writable(epoch, header_bytes)?;
        let frame = Record::Seal(seal).frame();
        before("seal", &self.directory)?;
        file.write_all(&frame)?;
        before("sync the seal", &self.directory)?;
        file.sync_all()?;
        Ok((file, header_bytes + u64::try_from(frame.len()).unwrap_or(u64::MAX)))
    }

    /// Opens a segment for writing, and truncates it to `bytes` to remove a torn tail.
    ///
    /// # Errors
    /// The segment cannot be opened or truncated.
    pub fn open_writable(&self, epoch: Epoch, bytes: u64) -> Result<File> {
        before("truncate", &self.directory)?;
        let mut file = OpenOptions::new().write(true).open(self.path(epoch))?;
        file.set_len(bytes)?;
        file.seek(SeekFrom::Start(bytes))?;
        Ok(file)
    }

    /// Reads the header and the seal of a segment.
    ///
    /// # Errors
    /// The file cannot be read, or is not a segment of this region and epoch.
    pub fn read_head(&self, epoch: Epoch) -> Result<SegmentHead> {
        let path = self.path(epoch);
        before("read the header", &path)?;
        // The header and seal frames take 74 bytes together.
        let mut bytes = Vec::with_capacity(128);
        open_readable(&path)?.take(128).read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        let Some((Record::Header(header), header_bytes)) = record::next_frame(&mut rest) else {
            return Err(damage_error(&path, "the segment header is invalid"));
        };
        if (header.region, header.epoch) != (self.region, epoch) {
            return Err(damage_error(&path, "the segment header names another region or epoch"));
        }
        let seal = match record::next_frame(&mut rest) {
            Some((Record::Seal(seal), length)) => Some((seal, header_bytes + length)),
            _ => None,
        };
        Ok(SegmentHead { header, seal, header_bytes })
    }

    /// Returns the chain of the newest sealed segment with an epoch less than `below`, oldest part first. The
    /// chain of a new region is empty.
    ///
    /// # Errors
    /// A file cannot be read, or the chain of seals is broken.
    pub fn parts(&self, below: Epoch) -> Result<Vec<SegmentPart>> {
        for epoch in self.epochs()?.into_iter().filter(|epoch| *epoch < below) {
            if let Some(parts) = self.chain(epoch)? {
                return Ok(parts);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the chain that ends in the segment `newest`, oldest part first, or `None` if that segment is
    /// not sealed.
    ///
    /// # Errors
    /// As for [`Segments::parts`].
    pub fn chain(&self, newest: Epoch) -> Result<Option<Vec<SegmentPart>>> {
        let Some((seal, begin)) = self.read_head(newest)?.seal else { return Ok(None) };
        let mut parts = vec![SegmentPart { epoch: newest, begin, end: None, position: seal.position }];
        self.follow_seals(seal, &mut parts)?;
        parts.reverse();
        Ok(Some(parts))
    }

    /// Follows the chain backwards from `seal`, and appends each earlier part to `parts`.
    fn follow_seals(&self, mut seal: Seal, parts: &mut Vec<SegmentPart>) -> Result<()> {
        while seal.previous != Epoch(0) {
            let epoch = seal.previous;
            let Some((earlier, begin)) = self.read_head(epoch)?.seal else {
                return Err(damage_error(
                    &self.path(epoch),
                    "the segment was never sealed, but a later segment depends on it",
                ));
            };
            if earlier.previous >= epoch {
                return Err(damage_error(
                    &self.path(epoch),
                    "the segment names a predecessor that is not older",
                ));
            }
            parts.push(SegmentPart { epoch, begin, end: Some(seal.counted), position: earlier.position });
            seal = earlier;
        }
        Ok(())
    }

    /// Calls `take` with each put of `part` in order, starting at offset `from`. After an error, the caller
    /// must discard the puts that it received.
    ///
    /// # Errors
    /// The segment cannot be read, ends before `from`, is incomplete before the offset in the next seal, or
    /// has a put with the wrong epoch or position.
    pub fn read_puts(
        &self,
        part: &SegmentPart,
        from: u64,
        position: u64,
        mut take: impl FnMut(Put<'_>),
    ) -> Result<PutsSummary> {
        let path = self.path(part.epoch);
        before("read the puts", &path)?;
        let mut file = open_readable(&path)?;
        // A segment is shorter than at the last read if an older backup has replaced it.
        if file.seek(SeekFrom::End(0))? < from {
            return Err(damage_error(
                &path,
                &format!("the segment was truncated before byte {from}, which was read earlier"),
            ));
        }
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(part.end.map_or(u64::MAX, |end| end.saturating_sub(from))).read_to_end(&mut bytes)?;
        let (mut rest, mut end, mut count) = (&bytes[..], from, 0);
        let (mut is_skipped, mut has_torn_copy) = (false, false);
        while let Some((record, length)) = record::next_frame(&mut rest) {
            let expected = position + count + 1;
            let put = match record {
                Record::Put(put) if put.epoch == part.epoch && put.position == expected => put,
                other => {
                    return Err(damage_error(
                        &path,
                        &format!("expected put {expected} at byte {end}, but found {other:?}"),
                    ));
                }
            };
            if let Some(taking) = put.taking {
                let copy = copy_state(rest, taking.pairs);
                if copy == CopyState::Torn && part.end.is_none() {
                    has_torn_copy = true;
                    break;
                }
                // Earlier versions sealed unfinished take-overs into the chain. Such frames keep their
                // positions, but are not applied.
                is_skipped = copy != CopyState::Complete;
            }
            if !is_skipped {
                take(put);
            }
            count += 1;
            end += length;
        }
        if let Some(counted) = part.end.filter(|counted| *counted != end) {
            return Err(damage_error(
                &path,
                &format!(
                    "the segment is intact only up to byte {end}, but its successor expects {counted} bytes"
                ),
            ));
        }
        Ok(PutsSummary { count, end, has_torn_copy })
    }

    /// Returns whether a segment has a put that is not part of a take-over. Holds one frame in memory at a
    /// time.
    ///
    /// # Errors
    /// The segment cannot be read.
    pub fn has_client_puts(&self, epoch: Epoch) -> Result<bool> {
        let Some((_, begin)) = self.read_head(epoch)?.seal else { return Ok(false) };
        let path = self.path(epoch);
        before("read the puts", &path)?;
        let mut file = BufReader::new(open_readable(&path)?);
        file.seek(SeekFrom::Start(begin))?;
        let (mut buffer, mut copied) = (Vec::new(), 0);
        while let Some(Record::Put(put)) = record::read_frame(&mut file, &mut buffer)? {
            copied = match put.taking {
                Some(taking) => taking.pairs,
                None if copied == 0 => return Ok(true),
                None => copied - 1,
            };
        }
        Ok(false)
    }

    fn path(&self, epoch: Epoch) -> PathBuf {
        self.directory.join(format!("{:0EPOCH_DIGITS$}.log", epoch.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_segments_are_listed_and_nothing_else() {
        let place = tempfile::tempdir().unwrap();
        let segments = Segments::new(place.path(), RegionId(1));
        assert_eq!(segments.newest_epoch().unwrap(), Epoch(0));
        std::fs::create_dir(segments.folder()).unwrap();
        // Create more segments than fit in the listing buffer.
        let epochs: Vec<Epoch> = (1..=2_000).rev().map(Epoch).collect();
        let others = ["00000000000000003000.0000000000000001.new", "notes.log", "3000", "3000.log"];
        let paths = epochs.iter().map(|epoch| segments.path(*epoch));
        for path in paths.chain(others.map(|name| segments.folder().join(name))) {
            File::create(path).unwrap();
        }
        assert_eq!(segments.epochs().unwrap(), epochs);
        assert_eq!(segments.newest_epoch().unwrap(), Epoch(2_000));

        File::create(place.path().join("2")).unwrap();
        assert!(
            Segments::new(place.path(), RegionId(2)).newest_epoch().is_err(),
            "a file is no empty region"
        );
    }
}
