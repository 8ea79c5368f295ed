//! Binds TCP listeners so that the wildcard address `[::]` works with or without IPv6.
//!
//! | the machine has | binding `[::]` |
//! | --- | --- |
//! | IPv4 and IPv6, or only IPv6 | accepts both protocols, whatever `net.ipv6.bindv6only` is |
//! | IPv6 disabled (`net.ipv6.conf.all.disable_ipv6`), as is common in containers | accepts IPv4 on the same socket |
//! | a kernel without IPv6 (`ipv6.disable=1`) | fails, so `0.0.0.0` is bound instead |

use std::io::{Error, Result};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

/// The Linux error number for an unsupported address family.
const EAFNOSUPPORT: i32 = 97;

/// Number of connections that may wait to be accepted. After a change of leader, all nodes connect at once.
/// The kernel caps this number at `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;

/// Binds a TCP listener to `addr`. Falls back from `[::]` to `0.0.0.0` if the kernel has no IPv6.
///
/// # Errors
/// The operating system refuses to bind the address.
pub async fn listen(addr: SocketAddr) -> Result<TcpListener> {
    match bind(addr) {
        Err(error) => match ipv4_fallback(addr, &error) {
            Some(other) => bind(other),
            None => Err(error),
        },
        listening => listening,
    }
}

/// Returns whether other machines can reach a listener that is bound to `addr`.
pub fn is_exposed(addr: SocketAddr) -> bool {
    !addr.ip().to_canonical().is_loopback()
}

fn bind(addr: SocketAddr) -> Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn ipv4_fallback(addr: SocketAddr, error: &Error) -> Option<SocketAddr> {
    let is_every = addr.is_ipv6() && addr.ip().is_unspecified();
    let every = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), addr.port());
    (is_every && error.raw_os_error() == Some(EAFNOSUPPORT)).then_some(every)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::net::TcpStream;

    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn every_address_is_reached_over_the_loopback_of_either_protocol() {
        let port = listen(addr("[::]:0")).await.unwrap().local_addr().unwrap().port();
        let listener = listen(addr(&format!("[::]:{port}"))).await.unwrap();
        assert_eq!(listener.local_addr().unwrap().port(), port);
        TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        // The address `::1` does not exist if IPv6 is disabled.
        match TcpStream::connect(("::1", port)).await {
            Err(error) => assert_eq!(error.kind(), ErrorKind::AddrNotAvailable),
            Ok(connected) => drop(connected),
        }
    }

    /// Connects without accepting, so that every connection has to fit into the backlog.
    #[tokio::test]
    async fn a_burst_of_connections_fits_into_the_backlog() {
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let listener = listen(addr("127.0.0.1:0")).await.unwrap();
        let addr = listener.local_addr().unwrap();
        // A connection that the client has closed keeps its place in the backlog.
        for _ in 0..limit.trim().parse::<usize>().unwrap().min(2_000) {
            std::net::TcpStream::connect_timeout(&addr, std::time::Duration::from_millis(900)).unwrap();
        }
    }

    #[test]
    fn only_what_the_kernel_does_not_know_is_replaced() {
        let unknown = Error::from_raw_os_error(EAFNOSUPPORT);
        assert_eq!(ipv4_fallback(addr("[::]:3002"), &unknown), Some(addr("0.0.0.0:3002")));
        assert_eq!(ipv4_fallback(addr("[fd00::1]:3002"), &unknown), None);
        assert_eq!(ipv4_fallback(addr("[::]:3002"), &ErrorKind::AddrInUse.into()), None);
    }
}
