//! Which file systems are local. A storage in a directory can fence only on a local file system.

/// Magic numbers of the file systems whose locks the local kernel manages: ext, xfs, btrfs, tmpfs, overlayfs,
/// zfs, f2fs.
const LOCAL_FILE_SYSTEMS: [u64; 7] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994, 0x794C_7630, 0x2FC1_2FC1, 0xF2F5_2010];

/// Returns whether a file system is known to be local. `magic` is the `f_type` that `statfs` reports.
pub fn is_local(magic: u64) -> bool {
    LOCAL_FILE_SYSTEMS.contains(&magic)
}
