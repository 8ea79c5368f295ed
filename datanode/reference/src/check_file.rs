//! The storage check of a directory: appends a block to the file `SHARED/checks/NODE`, syncs it, and reads it.
//!
//! The check appends because overwriting would succeed on a full disk.

use std::fs::File;
use std::io::{Error, Read as _, Result, Write as _};
use std::path::Path;

use datanode::private_fs;

use super::storage::check_own_file;

/// Name of the folder in the shared directory that holds the files of all nodes.
const FOLDER: &str = "checks";

/// Number of bytes that one check appends. A whole block makes the file system allocate space.
const BLOCK_BYTES: usize = 4 << 10;

/// Size at which the file is emptied.
const MAX_FILE_BYTES: u64 = 32 << 10;

/// Number of bytes that are read to recognize the file. It exceeds [`MAX_FILE_BYTES`] only while checks fail.
const MAX_READ_BYTES: u64 = 1 << 20;

/// Makes a small durable write to the file of `node`, and reads the file.
///
/// # Errors
/// The file cannot be created, written, synced or read, or another file has its name.
pub fn write(shared: &Path, node: u64) -> Result<()> {
    let folder = shared.join(FOLDER);
    let path = folder.join(node.to_string());
    let append = || {
        private_fs::create_dir(&folder)?;
        // A crash may have zeroed a block.
        let is_own = |bytes: &[u8]| {
            (bytes.len() <= BLOCK_BYTES || bytes.contains(&b'\n'))
                && bytes.iter().all(|byte| matches!(byte, b'\n' | 0))
        };
        check_own_file(&path, MAX_READ_BYTES, is_own)?;
        let mut file = private_fs::open_append(&path)?;
        // Not zeros, for which some file systems allocate nothing.
        file.write_all(&[b'\n'; BLOCK_BYTES])?;
        file.sync_data()?;
        File::open(&path)?.read_exact(&mut [0; BLOCK_BYTES])?;
        // Only after a success, or the freed blocks would let the next checks pass on a full disk.
        if file.metadata()?.len() >= MAX_FILE_BYTES { file.set_len(0) } else { Ok(()) }
    };
    append().map_err(|error| Error::new(error.kind(), format!("{}: {error}", path.display())))
}
