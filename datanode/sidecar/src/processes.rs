//! Finds the descendants of this process in `/proc`.

use std::collections::HashMap;

use rustix::process::{Pid, getpid};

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

/// Returns all descendants, each after its parent.
pub(crate) fn descendants() -> Vec<Process> {
    let mut children: HashMap<Pid, Vec<Process>> = HashMap::new();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for entry in entries.filter(|it| it.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit)) {
        let stat = std::fs::read(entry.path().join("stat")).unwrap_or_default();
        if let Some(process) = parse(&String::from_utf8_lossy(&stat)) {
            children.entry(process.parent).or_default().push(process);
        }
    }
    let (mut found, mut next) = (children.remove(&getpid()).unwrap_or_default(), 0);
    while let Some(parent) = found.get(next).map(|it| it.pid) {
        found.extend(children.remove(&parent).unwrap_or_default());
        next += 1;
    }
    found
}
