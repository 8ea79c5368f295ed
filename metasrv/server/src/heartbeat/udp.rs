//! Sockets for UDP renewal: one per core on the same port, across which the kernel spreads the senders.
//!
//! One system call receives from up to 32 senders. Datagrams that one sender sent together are answered
//! together, in one pass through the network stack. Replies to different senders take one call each, because
//! the stack's work per reply costs several times more than the call.
//!
//! UDP was the cheapest transport in an echo benchmark with 1,000 clients at ten messages per second: 12 µs
//! per message, against 17 µs for TCP and 46 µs for QUIC datagrams. QUIC also kept 45 KiB per client.

use std::io::{IoSliceMut, Result};
use std::net::SocketAddr;

use metasrv_proto::udp_renewal::BYTES;
use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::udp_renewal::{RenewalSocket, Responder};

/// Maximum number of UDP sockets. More sockets would only make the batches smaller.
const MAX_SOCKETS: usize = 8;

/// Size of one receive buffer in bytes. The kernel coalesces up to 64 datagrams into one buffer.
const BUFFER_BYTES: usize = 64 * BYTES;

/// Size of a socket's kernel receive buffer: one renewal from each of 10,000 nodes. Capped by
/// `net.core.rmem_max`.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Binds one UDP socket per core to `addr`, up to 8.
///
/// # Errors
/// Returns the OS error if a socket cannot be created, configured or bound.
pub fn bind(addr: SocketAddr) -> Result<Vec<RenewalSocket>> {
    let port = |index| -> Result<RenewalSocket> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
        if addr.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_port(true)?;
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        if index == 0 {
            // Linux reports twice the granted size, to account for its own bookkeeping.
            log_buffer_size(socket.recv_buffer_size()? / 2);
        }
        socket.set_nonblocking(true)?;
        socket.bind(&addr.into())?;
        let state = UdpSocketState::new((&socket).into())?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Box::new(|respond| Box::pin(serve(socket, state, respond))))
    };
    (0..std::thread::available_parallelism().map_or(1, usize::from).min(MAX_SOCKETS)).map(port).collect()
}

fn log_buffer_size(granted_bytes: usize) {
    if granted_bytes >= SOCKET_BUFFER_BYTES {
        tracing::info!(granted_bytes, "UDP receive buffer for lease renewals is set");
        return;
    }
    tracing::info!(
        granted_bytes,
        requested_bytes = SOCKET_BUFFER_BYTES,
        "UDP receive buffer for lease renewals is capped by the kernel. With thousands of datanodes, run \
         `sysctl -w net.core.rmem_max={SOCKET_BUFFER_BYTES}` and restart this replica"
    );
}

async fn serve(socket: UdpSocket, state: UdpSocketState, respond: Responder) {
    let mut memory = vec![0; BATCH_SIZE * BUFFER_BYTES];
    let mut pieces: Vec<_> = memory.chunks_mut(BUFFER_BYTES).map(IoSliceMut::new).collect();
    let mut senders = [RecvMeta::default(); BATCH_SIZE];
    loop {
        let received = socket
            .async_io(Interest::READABLE, || state.recv((&socket).into(), &mut pieces, &mut senders))
            .await;
        // Treat receive and send errors as lost datagrams, which the protocol tolerates.
        let count = received.unwrap_or(0);
        for (piece, from) in pieces.iter_mut().zip(&senders).take(count) {
            let answered = respond(&mut piece[..from.len.min(BUFFER_BYTES)], from.stride);
            for contents in piece[..answered].chunks(state.max_gso_segments() * BYTES) {
                // Reply from the address that the request was sent to. A node ignores any other source.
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
            // Yield, so that a flood of datagrams cannot starve the streams and the election on this thread.
            tokio::task::yield_now().await;
        }
    }
}
