//! Simulated UDP. Cuts and slow links affect datagrams too, and each datagram is delayed by up to 20 ms more.
//! In addition, datagrams suffer these faults:
//!
//! | share | fault |
//! | --- | --- |
//! | 1 % | lost |
//! | 5 % | delayed by 130 ms, so that the next one overtakes it |
//! | 1 % | duplicated, up to ten seconds later |
//! | 1 % | preceded by a forged copy, in which one bit is flipped |

use std::io;

use async_trait::async_trait;
use metasrv_server::heartbeat::udp_renewal::RenewalSocket;
use metasrv_tls::dial::Datagrams;
use rand::RngExt as _;
use tokio::sync::mpsc;

use super::{Event, MILLI, Net, NetworkOf, State};

/// Number of unread datagrams that a socket buffers, for example while its process is paused. Further ones
/// are lost.
const QUEUE: usize = 256;

/// The destination of a datagram: a socket's host and its receive queue.
#[derive(Clone)]
pub(super) struct Address {
    host: String,
    queue: mpsc::Sender<Packet>,
}

pub(super) struct Packet {
    from: Address,
    bytes: Vec<u8>,
}

/// A datanode's UDP socket, which sends to one peer.
pub(super) struct Connected {
    net: Net,
    own: Address,
    peer: String,
    received: mpsc::Receiver<Packet>,
}

impl NetworkOf {
    /// Binds a UDP port on this host, and returns the socket for a replica's renewal lane.
    pub fn lane(&self, port: u16) -> RenewalSocket {
        let Connected { net, own, mut received, .. } = self.udp_to("");
        net.locked().udp_ports.insert(format!("{}:{port}", self.host), own.clone());
        Box::new(|respond| {
            Box::pin(async move {
                while let Some(Packet { from, mut bytes }) = received.recv().await {
                    let length = bytes.len();
                    if respond(&mut bytes, length) > 0 {
                        net.locked().post(&own, &from, &bytes);
                    }
                }
            })
        })
    }

    pub(super) fn udp_to(&self, peer: &str) -> Connected {
        let (queue, received) = mpsc::channel(QUEUE);
        Connected {
            net: self.net.clone(),
            own: Address { host: self.host.clone(), queue },
            peer: peer.to_owned(),
            received,
        }
    }
}

#[async_trait]
impl Datagrams for Connected {
    async fn send(&mut self, datagram: &[u8]) -> io::Result<usize> {
        let mut state = self.net.locked();
        let to = state.udp_ports.get(&self.peer).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        state.post(&self.own, &to, datagram);
        Ok(datagram.len())
    }

    async fn receive(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        io::Write::write(&mut buffer, &self.received.recv().await.ok_or(io::ErrorKind::BrokenPipe)?.bytes)
    }
}

impl State {
    fn post(&mut self, from: &Address, to: &Address, bytes: &[u8]) {
        if self.weather.blocks_udp || self.is_cut(&from.host, &to.host) {
            return;
        }
        let arrival =
            |bytes: &[u8]| Event::Datagram(to.clone(), Packet { from: from.clone(), bytes: bytes.to_vec() });
        let mut at = self.now + self.way(&from.host, &to.host) + self.random.random_range(0..20 * MILLI);
        match self.random.random_range(0..100) {
            0 => return,
            1..=5 => at += 130 * MILLI,
            6 => {
                let again = at + self.random.random_range(0..10_000 * MILLI);
                self.schedule(again, arrival(bytes));
            }
            7 => {
                let mut forged = bytes.to_vec();
                forged[self.random.random_range(0..bytes.len() / 8) * 8 + 2] ^= 1;
                self.schedule(at, arrival(&forged));
            }
            _ => {}
        }
        self.schedule(at, arrival(bytes));
    }

    pub(super) fn deliver(&mut self, to: &Address, packet: Packet) {
        if !self.is_cut(&packet.from.host, &to.host) {
            // The datagram is lost if the socket is full or closed.
            let _ = to.queue.try_send(packet);
        }
    }
}
