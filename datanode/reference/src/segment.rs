//! The files of one region: one append-only segment for each epoch, and the order in which they are the region.
//!
//! Segment `EPOCH.log` is written by one node only, the one that was given this epoch. Every node reads all of them.
//! A segment comes to be in two steps, and this order is what fences an older writer:
//!
//! 1. it is **claimed**: the file appears under its name, whole with its header, by a link that fails where the name
//!    is taken;
//! 2. it is **sealed**: whoever claimed it reads the segment before it to the end of what is whole there, and writes down
//!    how many bytes that was. What is appended to that segment later is not part of the region.
//!
//! A region is what the chain of seals says, from the newest sealed segment back to the first. A segment that was claimed
//! and never sealed is in nobody's chain: its claimant died, and had acknowledged nothing.
//!
//! A take-over counts as a whole or not at all, so a seal never counts an unfinished one. Its writer can therefore cut it off after a
//! failed write, and the next leader after a crash. That cut is the only change that a node makes to another node's segment.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, Error, ErrorKind, Read as _, Result, Seek as _, SeekFrom, Write as _};
use std::mem::MaybeUninit;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use datanode::{Epoch, RegionId};
use rustix::fs::{Mode, OFlags, RawDir};
use rustix::io::Errno;

use super::interception::before;
use super::record::{self, Header, Put, Record, Seal};

/// Bytes of a directory that are read at a time: the names of 680 segments.
const LISTING_BYTES: usize = 32 << 10;

/// The segments of one region.
#[derive(Clone, Debug)]
pub struct Segments {
    directory: PathBuf,
    region: RegionId,
}

/// The beginning of one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Beginning {
    /// Who writes it.
    pub header: Header,
    /// What was before it, and where its puts begin; `None` where it is not sealed.
    pub seal: Option<(Seal, u64)>,
    /// Bytes of the header.
    pub header_bytes: u64,
}

/// A part of a region: puts of one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// The segment.
    pub epoch: Epoch,
    /// Where its puts begin.
    pub begin: u64,
    /// Where the next segment says that they end; `None` in the last part.
    pub end: Option<u64>,
    /// The last position before it.
    pub position: u64,
}

/// Puts of one segment that were read.
#[derive(Debug)]
pub struct Puts {
    /// How many.
    pub count: u64,
    /// Where the last whole one ends.
    pub end: u64,
    /// An unfinished take-over begins at `end`.
    pub has_torn_copy: bool,
}

/// Opens a file to read it. What is no file, a fifo say, may let its reader wait for ever.
///
/// # Errors
/// They name it.
pub fn readable(path: &Path) -> Result<File> {
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or(0);
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    let file = file.map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(damaged(path, "it is no regular file")) }
}

fn damaged(path: &Path, why: &str) -> Error {
    Error::new(ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

/// How much of a take-over is in a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyState {
    Complete,
    /// The segment ends before the last pair.
    Torn,
    /// Another take-over begins before the last pair.
    Restarted,
}

/// Checks the frames that follow the first frame of a take-over of so many pairs.
fn copy_state(mut rest: &[u8], pairs: u64) -> CopyState {
    for _ in 0..pairs {
        match record::next(&mut rest) {
            Some((Record::Put(Put { taking: None, .. }), _)) => {}
            Some(_) => return CopyState::Restarted,
            None => return CopyState::Torn,
        }
    }
    CopyState::Complete
}

impl Segments {
    /// The segments of a region below the directory that all nodes share; there may be none yet. Nothing is made or read.
    pub fn of(shared: &Path, region: RegionId) -> Segments {
        Segments { directory: shared.join(region.to_string()), region }
    }

    /// The epochs that were ever claimed, the newest first. What is claimed before this is called is in it.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn epochs(&self) -> Result<Vec<Epoch>> {
        let mut epochs = Vec::new();
        self.list(|epoch| epochs.push(epoch))?;
        epochs.sort_unstable_by(|a, b| b.cmp(a));
        Ok(epochs)
    }

    /// The newest epoch that was ever claimed; 0: none.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest(&self) -> Result<Epoch> {
        let mut newest = Epoch(0);
        self.list(|epoch| newest = newest.max(epoch))?;
        Ok(newest)
    }

    /// Hands out the epoch of each segment, in any order. It allocates nothing, because every put does this and every move adds a name.
    fn list(&self, mut take: impl FnMut(Epoch)) -> Result<()> {
        before("list", &self.directory)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = match rustix::fs::open(&self.directory, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            opened => opened?,
        };
        let mut buffer = [MaybeUninit::uninit(); LISTING_BYTES];
        let mut entries = RawDir::new(directory, &mut buffer);
        while let Some(entry) = entries.next() {
            let entry = match entry {
                // The directory was removed meanwhile.
                Err(Errno::NOENT) => break,
                entry => entry?,
            };
            let digits = entry.file_name().to_str().ok().and_then(|name| name.strip_suffix(".log"));
            if let Some(epoch) = digits.and_then(|digits| digits.parse().ok()) {
                take(Epoch(epoch));
            }
        }
        Ok(())
    }

    /// The first step: the segment is there for everybody to see, or was there before. Returns its header.
    ///
    /// # Errors
    /// The file cannot be made.
    pub fn claim(&self, header: Header) -> Result<Header> {
        let path = self.path(header.epoch);
        before("claim", &path)?;
        if !path.exists() {
            self.make_directory()?;
            let own = format!("{:020}.{:016x}.new", header.epoch.0, header.owner.directory);
            let own = self.directory.join(own);
            let linked = self.write_header(&own, header).and_then(|()| std::fs::hard_link(&own, &path));
            // Nothing is left behind on a full disk.
            let removed = std::fs::remove_file(&own);
            match linked {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(Error::new(error.kind(), format!("{}: {error}", path.display())));
                }
                // Taken meanwhile, or ours: its header says which.
                Ok(()) | Err(_) => removed?,
            }
        }
        before("sync the claim", &path)?;
        // Also where it was there: its maker may have ended before this line.
        File::open(&self.directory)?.sync_all()?;
        Ok(self.beginning(header.epoch)?.header)
    }

    fn write_header(&self, own: &Path, header: Header) -> Result<()> {
        let mut file = File::create(own)?;
        file.write_all(&Record::Header(header).frame())?;
        file.sync_all()
    }

    /// Where they are.
    pub fn folder(&self) -> &Path {
        &self.directory
    }

    fn make_directory(&self) -> Result<()> {
        match std::fs::create_dir(&self.directory) {
            Ok(()) => self.directory.parent().map_or(Ok(()), |shared| File::open(shared)?.sync_all()),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Brings a segment to the disk, whoever wrote it; 0: there is none.
    ///
    /// # Errors
    /// It is not on the disk.
    pub fn sync(&self, epoch: Epoch) -> Result<()> {
        if epoch == Epoch(0) {
            return Ok(());
        }
        let path = self.path(epoch);
        before("sync", &path)?;
        readable(&path)?.sync_data()
    }

    /// The second step, by the claimant only.
    ///
    /// # Errors
    /// The seal is not durable; it may be there.
    pub fn seal(&self, epoch: Epoch, seal: Seal) -> Result<(File, u64)> {
        let header_bytes = self.beginning(epoch)?.header_bytes;
        let mut file = self.writable(epoch, header_bytes)?;
        let frame = Record::Seal(seal).frame();
        before("seal", &self.directory)?;
        file.write_all(&frame)?;
        before("sync the seal", &self.directory)?;
        file.sync_all()?;
        Ok((file, header_bytes + u64::try_from(frame.len()).unwrap_or(u64::MAX)))
    }

    /// The segment, for its own writer, cut to so many bytes: what follows was torn by its predecessor's end.
    ///
    /// # Errors
    /// It cannot be opened or cut.
    pub fn writable(&self, epoch: Epoch, bytes: u64) -> Result<File> {
        before("truncate", &self.directory)?;
        let mut file = OpenOptions::new().write(true).open(self.path(epoch))?;
        file.set_len(bytes)?;
        file.seek(SeekFrom::Start(bytes))?;
        Ok(file)
    }

    /// The header of a segment, and its seal.
    ///
    /// # Errors
    /// It cannot be read, or is no segment of this region.
    pub fn beginning(&self, epoch: Epoch) -> Result<Beginning> {
        let path = self.path(epoch);
        before("read the header", &path)?;
        // Header and seal have 74 bytes together.
        let mut bytes = Vec::with_capacity(128);
        readable(&path)?.take(128).read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        let Some((Record::Header(header), header_bytes)) = record::next(&mut rest) else {
            return Err(damaged(&path, "its header is no header"));
        };
        if (header.region, header.epoch) != (self.region, epoch) {
            return Err(damaged(&path, "its header speaks of another region or epoch"));
        }
        let seal = match record::next(&mut rest) {
            Some((Record::Seal(seal), length)) => Some((seal, header_bytes + length)),
            _ => None,
        };
        Ok(Beginning { header, seal, header_bytes })
    }

    /// What the region is made of below this epoch, the oldest part first; empty for a new region.
    ///
    /// # Errors
    /// A file cannot be read, or the chain of seals is broken.
    pub fn parts(&self, below: Epoch) -> Result<Vec<Part>> {
        for epoch in self.epochs()?.into_iter().filter(|epoch| *epoch < below) {
            if let Some(parts) = self.chain(epoch)? {
                return Ok(parts);
            }
        }
        Ok(Vec::new())
    }

    /// What the region was made of when this was its newest segment; `None`: it never was, because it is not sealed.
    ///
    /// # Errors
    /// As of [`Segments::parts`].
    pub fn chain(&self, newest: Epoch) -> Result<Option<Vec<Part>>> {
        let Some((seal, begin)) = self.beginning(newest)?.seal else { return Ok(None) };
        let mut parts = vec![Part { epoch: newest, begin, end: None, position: seal.position }];
        self.follow(seal, &mut parts)?;
        parts.reverse();
        Ok(Some(parts))
    }

    /// The parts before a seal, the newest first.
    fn follow(&self, mut seal: Seal, parts: &mut Vec<Part>) -> Result<()> {
        while seal.previous != Epoch(0) {
            let epoch = seal.previous;
            let Some((earlier, begin)) = self.beginning(epoch)?.seal else {
                return Err(damaged(&self.path(epoch), "a later segment counts it, but it was never sealed"));
            };
            if earlier.previous >= epoch {
                return Err(damaged(&self.path(epoch), "it follows a segment that is not older"));
            }
            parts.push(Part { epoch, begin, end: Some(seal.counted), position: earlier.position });
            seal = earlier;
        }
        Ok(())
    }

    /// Hands out the puts of a part in their order, from this byte on. After an error none of them counts.
    ///
    /// # Errors
    /// The segment cannot be read; it is not whole up to where a later one counts it; a put in it is not its own.
    pub fn puts(&self, part: &Part, from: u64, position: u64, mut take: impl FnMut(Put<'_>)) -> Result<Puts> {
        let path = self.path(part.epoch);
        before("read the puts", &path)?;
        let mut file = readable(&path)?;
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(part.end.map_or(u64::MAX, |end| end.saturating_sub(from))).read_to_end(&mut bytes)?;
        let (mut rest, mut end, mut count) = (&bytes[..], from, 0);
        let (mut is_skipped, mut has_torn_copy) = (false, false);
        while let Some((record, length)) = record::next(&mut rest) {
            let expected = position + count + 1;
            let put = match record {
                Record::Put(put) if put.epoch == part.epoch && put.position == expected => put,
                other => return Err(damaged(&path, &format!("byte {end}: not put {expected}: {other:?}"))),
            };
            if let Some(taking) = put.taking {
                let copy = copy_state(rest, taking.pairs);
                if copy == CopyState::Torn && part.end.is_none() {
                    has_torn_copy = true;
                    break;
                }
                // Earlier versions counted the frames of an unfinished take-over. They keep their positions, and have no effect.
                is_skipped = copy != CopyState::Complete;
            }
            if !is_skipped {
                take(put);
            }
            count += 1;
            end += length;
        }
        if part.end.is_some_and(|counted| counted != end) {
            return Err(damaged(
                &path,
                &format!("it is whole up to byte {end} only: {:?} are counted", part.end),
            ));
        }
        Ok(Puts { count, end, has_torn_copy })
    }

    /// Returns whether a segment has a put that is not part of a take-over. Holds one frame in memory at a time.
    ///
    /// # Errors
    /// The segment cannot be read.
    pub fn has_client_puts(&self, epoch: Epoch) -> Result<bool> {
        let Some((_, begin)) = self.beginning(epoch)?.seal else { return Ok(false) };
        let path = self.path(epoch);
        before("read the puts", &path)?;
        let mut file = BufReader::new(readable(&path)?);
        file.seek(SeekFrom::Start(begin))?;
        let (mut buffer, mut copied) = (Vec::new(), 0);
        while let Some(Record::Put(put)) = record::read(&mut file, &mut buffer)? {
            copied = match put.taking {
                Some(taking) => taking.pairs,
                None if copied == 0 => return Ok(true),
                None => copied - 1,
            };
        }
        Ok(false)
    }

    fn path(&self, epoch: Epoch) -> PathBuf {
        self.directory.join(format!("{:020}.log", epoch.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_segments_are_listed_and_nothing_else() {
        let place = tempfile::tempdir().unwrap();
        let segments = Segments::of(place.path(), RegionId(1));
        assert_eq!(segments.newest().unwrap(), Epoch(0));
        std::fs::create_dir(segments.folder()).unwrap();
        // More names than are read at a time.
        let epochs: Vec<Epoch> = (1..=2_000).rev().map(Epoch).collect();
        let others = ["00000000000000003000.0000000000000001.new", "notes.log", "3000"];
        let paths = epochs.iter().map(|epoch| segments.path(*epoch));
        for path in paths.chain(others.map(|name| segments.folder().join(name))) {
            File::create(path).unwrap();
        }
        assert_eq!(segments.epochs().unwrap(), epochs);
        assert_eq!(segments.newest().unwrap(), Epoch(2_000));

        File::create(place.path().join("2")).unwrap();
        assert!(Segments::of(place.path(), RegionId(2)).newest().is_err(), "a file is no empty region");
    }
}
