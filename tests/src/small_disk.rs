//! A disk of a few megabytes that a test can fill: a tmpfs in a mount namespace of its own, gone with the test.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;

use crate::binaries::{Programs, binary};
use crate::process::Process;
use crate::skip;
use crate::wait::eventually;

/// See the module.
pub struct SmallDisk {
    /// Keeps the namespace.
    holder: Process,
    directory: TempDir,
}

impl SmallDisk {
    /// Mounts a disk. Returns `None` if the test must be skipped, because this user may not mount.
    pub async fn mount(kib: usize) -> Option<SmallDisk> {
        let directory = tempfile::Builder::new().prefix("metasrv-disk-").tempdir().expect("a directory");
        let disk = directory.path().join("disk");
        std::fs::create_dir(&disk).expect("a directory");
        let mount = format!(
            "mount -t tmpfs -o size={kib}k tmpfs {} && echo mounted && exec sleep infinity",
            disk.display()
        );
        let mut holder =
            Process::start("disk", Path::new("unshare"), ["-m", "sh", "-c", &mount], directory.path());
        let mounted = eventually(Duration::from_secs(20), "the disk is mounted", async || {
            match (holder.is_running(), holder.log()) {
                (true, log) if log.contains("mounted") => Ok(Ok(())),
                (true, log) => Err(log),
                (false, log) => Ok(Err(format!(
                    "cannot mount a tmpfs; run the test as root (`sudo -E make test-all`): {log}"
                ))),
            }
        })
        .await;
        (!skip::unless(mounted)).then_some(SmallDisk { holder, directory })
    }

    /// Where it is, for processes that see it.
    pub fn path(&self) -> PathBuf {
        self.directory.path().join("disk")
    }

    /// Programs of this build that see it.
    pub fn programs(&self) -> Programs {
        for name in ["metasrv", "metactl", "datanode"] {
            let script = self.directory.path().join(name);
            let (holder, program) = (self.holder.id(), binary(name));
            let text = format!(
                "#!/bin/sh\nexec nsenter --mount=/proc/{holder}/ns/mnt {} \"$@\"\n",
                program.display()
            );
            std::fs::write(&script, text).expect("a file can be written");
            std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).expect("it is ours");
        }
        Programs::at(self.directory.path())
    }

    /// Fills it, but for so much.
    pub fn fill(&self, but_kib: usize) {
        let kib = |count: usize| vec![0x5a; count << 10];
        let reserve = self.file("reserve");
        std::fs::write(&reserve, kib(but_kib)).expect("there is as much room");
        let mut filled = Vec::new();
        loop {
            filled.extend(kib(4));
            match std::fs::write(self.file("filler"), &filled) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => panic!("it cannot be filled: {error}"),
            }
        }
        std::fs::remove_file(reserve).expect("it was written");
    }

    /// Takes away what fills it.
    pub fn make_room(&self) {
        std::fs::remove_file(self.file("filler")).expect("it was filled");
    }

    /// A file on it, as this process reaches it.
    fn file(&self, name: &str) -> PathBuf {
        let inside = self.path().join(name);
        PathBuf::from(format!("/proc/{}/root{}", self.holder.id(), inside.display()))
    }
}
