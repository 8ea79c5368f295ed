//! The machine that a figure was measured on, and how much of it there was.

use std::fs::File;
use std::io::Write as _;
use std::process::Command;

use tempfile::TempDir;

/// A file system in memory.
const MEMORY: &str = "/dev/shm";

/// What a world writes there at most, with room: three members of etcd for an hour.
const ROOM: u64 = 4 << 30;

/// Processor time since the machine was started, in ticks of the kernel.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Processors {
    used: u64,
    stolen: u64,
}

impl Processors {
    /// Until now. Zeros where the kernel does not say.
    pub fn now() -> Processors {
        Processors::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// The first line of /proc/stat: user, nice, system, idle, iowait, irq, softirq, steal.
    fn parse(stat: &str) -> Processors {
        let ticks: Vec<u64> =
            stat.lines().next().unwrap_or_default().split_whitespace().flat_map(str::parse).collect();
        match ticks[..] {
            [user, nice, system, _, _, irq, softirq, stolen, ..] => {
                Processors { used: user + nice + system + irq + softirq, stolen }
            }
            _ => Processors::default(),
        }
    }

    /// Of the time that this machine wanted since then, how many percent its host gave to other guests.
    pub fn stolen_since(self, before: Processors) -> u64 {
        let stolen = self.stolen.saturating_sub(before.stolen);
        let wanted = self.used.saturating_sub(before.used) + stolen;
        (stolen * 100).checked_div(wanted).unwrap_or(0)
    }
}

/// Keeps the processors awake for as long as the file is open; nothing where that is not allowed. A virtual machine gives a
/// processor that has nothing to do back to its host, and may get it again milliseconds later, which looks like a slow
/// answer. See the kernel's `Documentation/power/pm_qos_interface.rst`.
pub fn stay_awake() -> Option<File> {
    let mut latency = File::options().write(true).open("/dev/cpu_dma_latency").ok()?;
    latency.write_all(&0_i32.to_ne_bytes()).ok()?;
    Some(latency)
}

/// Creates a temporary directory for the data of etcd and of datanodes, in memory if there is room. On a disk that they share
/// with each other and with a compiler, a sync can take long enough to cost a lease.
///
/// # Errors
/// The directory cannot be created.
pub fn disks() -> Result<TempDir, String> {
    let has_room = rustix::fs::statvfs(MEMORY).is_ok_and(|there| there.f_bavail * there.f_frsize >= ROOM);
    let directory = if has_room { MEMORY.into() } else { std::env::temp_dir() };
    let made = tempfile::Builder::new().prefix("metasrv-test-").tempdir_in(&directory);
    made.map_err(|error| format!("no directory in {}: {error}", directory.display()))
}

/// The commit of the tree that this was built from, with a plus where files differ from it; a dash where git does not say.
pub fn build() -> String {
    let said = |words: &[&str]| {
        let output =
            Command::new("git").args(["-C", env!("CARGO_MANIFEST_DIR")]).args(words).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = said(&["rev-parse", "--short", "HEAD"]);
    // The manual is not part of a build.
    let changed = said(&["status", "--porcelain", "--untracked-files=no", "--", ":!/docs"]);
    let mark = if changed.is_some_and(|changed| !changed.is_empty()) { "+" } else { "" };
    commit.map_or("–".to_owned(), |commit| commit + mark)
}

/// This machine, for people: cores, memory, kernel, etcd.
pub fn description() -> String {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let processors = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(':'))
        .map_or("unknown processor", |(_, model)| model.trim());
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib: u64 = memory
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or(0);
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let etcd = Command::new(crate::etcd::program()).arg("--version").output().ok().and_then(|output| {
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().next()?.rsplit(' ').next().map(str::to_owned)
    });
    let etcd = etcd.unwrap_or_else(|| "of an unknown version".to_owned());
    format!("{cores} cores ({model}), {} GiB, Linux {kernel}, etcd {etcd}", kib >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_host_gave_to_others_is_a_part_of_what_was_wanted() {
        let before = Processors::parse("cpu  100 20 30 5000 7 1 2 40 0 0\ncpu0 1 2 3");
        assert_eq!(before, Processors { used: 153, stolen: 40 });
        let after = Processors::parse("cpu  150 30 40 9000 9 1 7 65 0 0");
        assert_eq!(after.stolen_since(before), 25, "75 ticks were had, 25 were not");
        assert_eq!(before.stolen_since(before), 0, "nothing was wanted");
        assert_eq!(Processors::parse(""), Processors::default());
    }
}
