//! Finds the descendants of a process in `/proc`, and reaps the children of this one.

use std::collections::HashMap;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait};

pub(crate) struct Process {
    pub pid: Pid,
    parent: Pid,
    /// `None` if the group belongs to another PID namespace.
    pub group: Option<Pid>,
    pub is_paused: bool,
}

fn parse(stat: &str) -> Option<Process> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok().filter(|id| *id > 0)?);
    // The state, the parent and the group follow the name, which is in parentheses and may contain any byte.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let (is_paused, parent, group) = (fields.next()? == "T", pid(fields.next()?)?, pid(fields.next()?));
    Some(Process { pid: pid(stat.split(' ').next()?)?, parent, group, is_paused })
}

/// Returns the descendants of `root`, each after its parent. Leaves out the `spared` ones and their descendants.
pub(crate) fn descendants(root: Pid, spared: &[Pid]) -> Vec<Process> {
    let mut children: HashMap<Pid, Vec<Process>> = HashMap::new();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for entry in entries.filter(|it| it.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit)) {
        let stat = std::fs::read(entry.path().join("stat")).unwrap_or_default();
        if let Some(process) = parse(&String::from_utf8_lossy(&stat)).filter(|it| !spared.contains(&it.pid)) {
            children.entry(process.parent).or_default().push(process);
        }
    }
    let (mut found, mut next) = (children.remove(&root).unwrap_or_default(), 0);
    while let Some(parent) = found.get(next).map(|it| it.pid) {
        found.extend(children.remove(&parent).unwrap_or_default());
        next += 1;
    }
    found
}

/// Kills the descendants of this process, except the `spared` ones and theirs. Returns whether there was any.
pub(crate) fn kill_descendants(spared: &[Pid]) -> bool {
    let found = descendants(getpid(), spared);
    // An error only means that the process has just exited, or that this user may not signal it.
    found.iter().for_each(|it| _ = kill_process(it.pid, Signal::KILL));
    !found.is_empty()
}

/// Reaps all children that have exited, and passes each to `on_exit`. Returns whether any child is left.
pub(crate) fn reap(mut on_exit: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => on_exit(pid, status),
            Ok(None) => return true,
            Err(Errno::INTR) => {}
            Err(error) => return error != Errno::CHILD,
        }
    }
}
