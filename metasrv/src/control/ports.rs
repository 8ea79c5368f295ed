//! What the ports of datanodes say: whose process has ended or hangs is lost before it was silent for a whole lease.
//!
//! | seen | a datanode counts as lost |
//! | --- | --- |
//! | its stream has ended, and its port refuses connections twice | at once |
//! | its heartbeat is overdue, and its process says nothing on its port for [`PATIENCE`] | then; for [`TRUST`] after that none of the datanodes that got its regions |
//!
//! A process that hangs, or whose host is cut off, says nothing; the kernel takes connections for it all the same. So a port counts only as far as it
//! was seen to work: one that was never spoken on (another protocol, a proxy) may be silent for ever.
//!
//! Both may be wrong: a firewall refuses too, and a host may be busy. So they count only where storages refuse older writers
//! ([`crate::leader::Fencing`]): then a mistake costs a move, and no acknowledged write. [`TRUST`] keeps a fleet under load from moving the same
//! regions again and again; a leader that is younger trusts everybody, as it does not know what the one before it has moved. That a port takes
//! connections is stored with the datanode's address, so that a datanode and the leader may end together. [`refusals`] decides which refusals to believe.

mod refusals;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use metasrv_core::detector::Listening;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::time::BootTime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::{Control, Done as LoopDone};
use crate::leader::{Node, Port};
use crate::peer::Peers;
use refusals::Refusals;

/// A process that has said nothing for so long is silent.
const PATIENCE: Duration = Duration::from_millis(400);

/// For so long a datanode is not taken for lost by its silence alone after it got regions of one that was.
pub(super) const TRUST: Duration = Duration::from_secs(60);

/// Between the two refusals that count.
const BETWEEN: Duration = Duration::from_millis(50);

/// A port that said that its process lives is asked again after so long, while there are doubts.
const AGAIN: Duration = Duration::from_millis(250);

/// A port that has never answered is asked again after so long.
const SELDOM: Duration = Duration::from_secs(10);

/// Ports that are asked at the same time.
const MOST: usize = 64;

/// What begins an HTTP/2 connection, with empty settings: whoever speaks it answers with its own, and most others end the connection.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Which ports are asked, and when again.
#[derive(Default)]
pub struct Asked {
    under_way: usize,
    /// When a port is asked again, and whether its datanode was in doubt when it was asked last: whoever comes into doubt is asked at once.
    /// [`BootTime::MAX`]: it is being asked.
    again_at: BTreeMap<NodeKey, (BootTime, bool)>,
    refusals: Refusals,
}

impl Asked {
    fn is_due(&self, node: &Node, key: &NodeKey, listening: &Listening, now: BootTime) -> bool {
        match self.again_at.get(key) {
            None => true,
            Some((BootTime::MAX, _)) => false,
            Some((_, was_in_doubt)) => !was_in_doubt && is_in_doubt(node, listening, now),
        }
    }
}

/// A port was asked.
#[derive(Debug)]
pub struct Done {
    node: NodeKey,
    process: Option<Incarnation>,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// The process did something on the connection.
    Speaks,
    /// There is a connection, and nothing more.
    Accepts,
    Refuses,
    /// There is none.
    Nothing,
}

/// Asks ports of which something would follow.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    if !control.leader.leadership().fencing().is_relied_on() {
        return;
    }
    // Also those of datanodes that are forgotten by now.
    control.ports.again_at.retain(|_, (at, _)| *at > now);
    control.ports.refusals.retain_current(&control.leader);
    let listening = control.leader.nodes().listening();
    let datanodes = control.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode);
    let wanted: Vec<(NodeKey, Option<Incarnation>, String, bool)> = datanodes
        .filter(|entry| {
            is_worth_asking(entry, &listening, now) || control.ports.refusals.needs_probe(entry.key(), entry)
        })
        .filter(|entry| control.ports.is_due(entry, entry.key(), &listening, now))
        .take(MOST.saturating_sub(control.ports.under_way))
        .map(|entry| {
            (*entry.key(), entry.holder.current(), entry.addr.clone(), entry.heard && !has_stream(&entry))
        })
        .collect();
    for (node, process, addr, has_left) in wanted {
        control.ports.under_way = control.ports.under_way.saturating_add(1);
        control.ports.again_at.insert(node, (BootTime::MAX, false));
        let peers = control.peers.clone();
        control.work.spawn(async move {
            let mut outcome = ask(&peers, &addr).await;
            // The kernel closes the sockets of a killed process one after another: its port may outlive its stream by a moment.
            if has_left && matches!(outcome, Outcome::Accepts | Outcome::Speaks) {
                tokio::time::sleep(BETWEEN).await;
                outcome = ask(&peers, &addr).await;
            }
            if outcome == Outcome::Refuses {
                tokio::time::sleep(BETWEEN).await;
                outcome = ask(&peers, &addr).await;
            }
            LoopDone::Port(Done { node, process, outcome })
        });
    }
}

/// Whether it is to be known what its port can say, or whether it lives.
fn is_worth_asking(node: &Node, listening: &Listening, now: BootTime) -> bool {
    let is_news = match node.port {
        Port::Unknown => has_stream(node),
        Port::Inherited | Port::Accepts => true,
        Port::Speaks => is_in_doubt(node, listening, now),
        Port::Refuses(_) | Port::Silent(_) => false,
    };
    is_news && !node.regions.is_empty() && !node.is_dead()
}

fn has_stream(node: &Node) -> bool {
    node.heartbeats.is_some_and(|heard| heard.has_stream())
}

fn is_overdue(node: &Node, listening: &Listening, now: BootTime) -> bool {
    node.heartbeats.is_some_and(|heard| heard.is_overdue(listening, now))
}

fn is_in_doubt(node: &Node, listening: &Listening, now: BootTime) -> bool {
    !has_stream(node) || is_overdue(node, listening, now)
}

/// Whether the silence of its process is enough.
fn may_be_taken_for_lost(node: &Node, listening: &Listening, now: BootTime) -> bool {
    is_overdue(node, listening, now) && listening.listened(now) >= TRUST && now >= node.trusted_until
}

async fn ask(peers: &Peers, addr: &str) -> Outcome {
    let mut outcome = Outcome::Nothing;
    let asking = async {
        let connection = match peers.open(addr).await {
            Ok(connection) => connection,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Outcome::Refuses,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Outcome::Accepts,
            Err(_) => return Outcome::Nothing,
        };
        outcome = Outcome::Accepts;
        let speaks = match peers.tls() {
            // However hands are shaken, or not: a process has done it.
            Some(tls) => {
                let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
                drop(tls.connect(host, connection).await);
                true
            }
            None => greet(connection).await.is_ok(),
        };
        if speaks { Outcome::Speaks } else { Outcome::Accepts }
    };
    tokio::time::timeout(PATIENCE, asking).await.unwrap_or(outcome)
}

/// Comes back when the other end has sent something, or ended the connection. A reset is the kernel's.
async fn greet(mut connection: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<usize> {
    connection.write_all(GREETING).await?;
    connection.read(&mut [0_u8; 16]).await
}

/// A port was asked.
pub(super) fn done(control: &mut Control, Done { node, process, outcome }: Done) {
    let now = control.leader.clock().now();
    let listening = control.leader.nodes().listening();
    control.ports.under_way = control.ports.under_way.saturating_sub(1);
    control.ports.again_at.remove(&node);
    let Some(mut entry) = control.leader.nodes().get_mut(&node) else { return };
    if entry.holder.current() != process {
        return;
    }
    let refusals = &mut control.ports.refusals;
    let next = match (outcome, refusals.judge(&control.leader, &node, &entry, outcome, now)) {
        (Outcome::Speaks, Port::Unknown | Port::Inherited | Port::Accepts) => Port::Speaks,
        (Outcome::Accepts, Port::Unknown | Port::Inherited) => Port::Accepts,
        (Outcome::Accepts | Outcome::Nothing, Port::Speaks)
            if may_be_taken_for_lost(&entry, &listening, now) =>
        {
            Port::Silent(now)
        }
        (_, port) => port,
    };
    let before = std::mem::replace(&mut entry.port, next);
    if (before == Port::Unknown) != (next == Port::Unknown) {
        // Its next heartbeat stores it.
        entry.lease_due_at = BootTime::ZERO;
    }
    let is_in_doubt = is_in_doubt(&entry, &listening, now);
    let addr = entry.addr.clone();
    drop(entry);
    let why = match next {
        Port::Refuses(_) => "its stream has ended, and its port refuses connections",
        Port::Silent(_) => "its heartbeat is overdue, and its process says nothing on its port",
        Port::Unknown | Port::Inherited | Port::Accepts | Port::Speaks => {
            let is_undecided = refusals.is_undecided(&node);
            let pause = match next {
                Port::Inherited if is_undecided => BETWEEN,
                _ if is_undecided || (is_in_doubt && next != Port::Unknown) => AGAIN,
                _ => SELDOM,
            };
            control.ports.again_at.insert(node, (now + pause, is_in_doubt));
            return;
        }
    };
    tracing::debug!(term = %control.leader.term(), %node, addr, why, "a datanode counts as lost");
    control.leader.control().wake();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a process that hangs is told from one that lives, has ended, or speaks something else. Method: ports of this machine; what nobody
    /// accepts, the kernel accepts.
    #[tokio::test]
    async fn a_port_says_whether_its_process_lives() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let peers = Peers::default();
        assert_eq!(ask(&peers, &addr).await, Outcome::Accepts, "nobody has accepted it");
        let server = tokio::spawn(async move {
            loop {
                let (mut connection, _) = listener.accept().await.unwrap();
                let mut greeting = [0_u8; GREETING.len()];
                connection.read_exact(&mut greeting).await.unwrap();
                // The first one was given up meanwhile.
                drop(connection.write_all(b"\0").await);
            }
        });
        assert_eq!(ask(&peers, &addr).await, Outcome::Speaks);
        server.abort();
        assert!(server.await.is_err_and(|ended| ended.is_cancelled()));
        assert_eq!(ask(&peers, &addr).await, Outcome::Refuses);
    }
}
