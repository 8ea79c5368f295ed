//! Room for as many connections as are asked for: each takes a file descriptor here, and one in the server.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors beside connections: logs, sockets of the control plane, the runtime's own.
const BESIDE: u64 = 500;

/// Makes room for so many connections in this process and in those that it starts from now on. Returns for how many there is
/// room: fewer, where the system allows no more.
pub fn make_room(connections: u64) -> u64 {
    let wanted = connections.saturating_add(BESIDE);
    let present = getrlimit(Resource::Nofile);
    let enough = |limit: Option<u64>| limit.is_none_or(|limit| limit >= wanted);
    if enough(present.current) {
        return connections;
    }
    // Only root raises what is the most, and not everywhere.
    let most = if enough(present.maximum) { present.maximum } else { Some(wanted) };
    if setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: most }).is_ok() {
        return connections;
    }
    let most = present.maximum;
    let raised = setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    let room = if raised.is_ok() { most } else { present.current };
    room.map_or(connections, |room| room.saturating_sub(BESIDE))
}
