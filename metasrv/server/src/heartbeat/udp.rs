//! The socket for UDP renewal.
//!
//! Waking up costs more than handling a datagram. After it has emptied the socket, the task therefore sleeps
//! for [`BATCH_DELAY`] and lets datagrams queue up.
//!
//! One system call receives from up to 32 senders. Datagrams that one sender sent together are answered
//! together, in one pass through the network stack. Replies to different senders take one call each, because
//! the stack's work per reply costs several times more than the call.
//!
//! UDP was the cheapest transport in an echo benchmark with 1,000 clients at ten messages per second: 12 µs
//! per message, against 17 µs for TCP and 46 µs for QUIC datagrams. QUIC also kept 45 KiB per client.

use std::io::{ErrorKind, IoSliceMut, Result};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use metasrv_proto::udp_renewal::BYTES;
use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Socket, Type};

use super::udp_renewal::{RenewalSocket, Responder};

/// Pause after the socket was emptied. At the lane's full budget, 50 datagrams arrive in it, which fit into the
/// kernel's default receive buffer.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// Size of one receive buffer in bytes. The kernel coalesces up to 64 datagrams into one buffer.
const BUFFER_BYTES: usize = 64 * BYTES;

/// Size of the socket's kernel receive buffer: half a second of renewals at the lane's full budget. Capped by
/// `net.core.rmem_max`.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Binds the UDP socket to `addr`.
///
/// # Errors
/// Returns the OS error if the socket cannot be created, configured or bound.
pub fn bind(addr: SocketAddr) -> Result<RenewalSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    // Linux reports twice the granted size, to account for its own bookkeeping.
    log_buffer_size(socket.recv_buffer_size()? / 2);
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    let state = UdpSocketState::new((&socket).into())?;
    Ok(Box::new(|respond| Box::pin(serve(socket.into(), state, respond))))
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
    let mut has_received = false;
    loop {
        let count = match state.recv((&socket).into(), &mut pieces, &mut senders) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock && !has_received => {
                wait_until_readable(&socket).await;
                continue;
            }
            // Treat receive and send errors as lost datagrams, which the protocol tolerates.
            Err(_) => 0,
        };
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
        has_received = count == BATCH_SIZE;
        if has_received {
            // Yield, so that a flood of datagrams cannot starve the streams and the election on this thread.
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }
}

/// Waits for a datagram. The socket is registered with the runtime only during this call, because each datagram
/// for a registered socket wakes a thread.
async fn wait_until_readable(socket: &UdpSocket) {
    let registered = socket.try_clone().and_then(tokio::net::UdpSocket::from_std);
    if async { registered?.readable().await }.await.is_err() {
        tokio::time::sleep(BATCH_DELAY).await;
    }
}
