//! The sockets of the renewal lane: one for each core on the same port, among which the kernel divides the senders.
//!
//! One system call receives from up to 32 senders. What one sender sent together is answered together, and passes the network stack once.
//! Answers to different senders take a call each: the stack's work for each of them is several times that of the call.
//!
//! Why UDP: an echo for 1,000 clients at ten messages a second took 12 µs for each, against 17 µs over TCP and 46 µs as QUIC datagrams,
//! which also kept 45 KiB for each client.

use std::io::{IoSliceMut, Result};
use std::net::SocketAddr;

use metasrv_proto::lane::BYTES;
use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::lane::{Port, Responder};

/// More sockets would only make batches smaller.
const MOST_SOCKETS: usize = 8;

/// Bytes that arrive in one piece: the kernel joins up to 64 datagrams.
const PIECE: usize = 64 * BYTES;

/// Room in the kernel for one renewal of each of 10,000 nodes, as far as `net.core.rmem_max` allows.
const QUEUE_BYTES: usize = 4 << 20;

/// Binds this address.
///
/// # Errors
/// What the system says.
pub fn bind(addr: SocketAddr) -> Result<Vec<Port>> {
    let port = |_| -> Result<Port> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
        socket.set_reuse_port(true)?;
        socket.set_recv_buffer_size(QUEUE_BYTES)?;
        socket.set_nonblocking(true)?;
        socket.bind(&addr.into())?;
        let state = UdpSocketState::new((&socket).into())?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Box::new(|respond| Box::pin(serve(socket, state, respond))))
    };
    (0..std::thread::available_parallelism().map_or(1, usize::from).min(MOST_SOCKETS)).map(port).collect()
}

async fn serve(socket: UdpSocket, state: UdpSocketState, respond: Responder) {
    let mut memory = vec![0; BATCH_SIZE * PIECE];
    let mut pieces: Vec<_> = memory.chunks_mut(PIECE).map(IoSliceMut::new).collect();
    let mut senders = [RecvMeta::default(); BATCH_SIZE];
    loop {
        let received = socket
            .async_io(Interest::READABLE, || state.recv((&socket).into(), &mut pieces, &mut senders))
            .await;
        // An error here or below is a lost datagram, which the protocol expects.
        let count = received.unwrap_or(0);
        for (piece, from) in pieces.iter_mut().zip(&senders).take(count) {
            let answered = respond(&mut piece[..from.len.min(PIECE)], from.stride);
            for contents in piece[..answered].chunks(state.max_gso_segments() * BYTES) {
                // From the address that was asked: a node hears no other.
                let answer = Transmit {
                    destination: from.addr,
                    src_ip: from.dst_ip,
                    contents,
                    segment_size: Some(BYTES),
                    ecn: None,
                };
                let _ = state.try_send((&socket).into(), &answer);
            }
        }
        if count == BATCH_SIZE {
            // A flood must not keep streams and the election from this thread.
            tokio::task::yield_now().await;
        }
    }
}
