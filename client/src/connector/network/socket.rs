//! Sockets to participants. Their addresses come from the cluster's settings, so a caller that may change those must not reach
//! what only this machine can reach.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use http::Uri;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, lookup_host};
use tonic::transport::{Channel, Endpoint};

/// Where clouds serve the credentials of a machine. Most others are link-local.
const METADATA: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), IpAddr::V6(Ipv6Addr::new(0xfd00, 0x0ec2, 0, 0, 0, 0, 0, 0x0254))];

const KEEPALIVE: Duration = Duration::from_secs(2);

/// A resolver and a dialer.
trait Network {
    type Connection;

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;

    /// Connects to the first address that accepts.
    async fn dial(&self, addresses: &[SocketAddr]) -> io::Result<Self::Connection>;
}

/// The network of the operating system.
struct System;

impl Network for System {
    type Connection = TcpStream;

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host((host, port)).await?.collect())
    }

    async fn dial(&self, addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        let socket = TcpStream::connect(addresses).await?;
        socket.set_nodelay(true)?;
        // Ends a call that waits for a machine which is gone.
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
        Ok(socket)
    }
}

pub(super) fn connect_plain(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(|uri: Uri| async move {
        open(&uri, true).await.map(TokioIo::new)
    }))
}

/// Opens a connection to the host and port of `uri`.
pub(crate) async fn open(uri: &Uri, is_participant: bool) -> io::Result<TcpStream> {
    open_in(&System, uri, is_participant).await
}

async fn open_in<N: Network>(network: &N, uri: &Uri, is_participant: bool) -> io::Result<N::Connection> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    // The name is looked up once: it cannot change between the check and the connection.
    let found = network.resolve(host, port).await?;
    let allowed: Vec<SocketAddr> =
        found.iter().filter(|address| !is_participant || may_be_participant(address.ip())).copied().collect();
    if let (Some(refused), true) = (found.first(), allowed.is_empty()) {
        let problem = format!("{host} is {}, and no participant can have such an address", refused.ip());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
    }
    network.dial(&allowed).await
}

fn may_be_participant(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_special = match address {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || address.is_multicast() || address.is_unspecified() || METADATA.contains(&address))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::{cell::RefCell, collections::VecDeque};

    use futures_util::FutureExt as _;

    use super::*;

    /// Gives each lookup the next answer, and records what is dialled. It opens no socket.
    struct FakeNetwork {
        answers: RefCell<VecDeque<Vec<IpAddr>>>,
        dialled: RefCell<Vec<String>>,
    }

    impl Network for FakeNetwork {
        type Connection = ();

        async fn resolve(&self, _: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
            let answer = self.answers.borrow_mut().pop_front().expect("one lookup for each connection");
            Ok(answer.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
        }

        async fn dial(&self, addresses: &[SocketAddr]) -> io::Result<()> {
            self.dialled.borrow_mut().extend(addresses.iter().map(|address| address.ip().to_string()));
            Ok(())
        }
    }

    impl FakeNetwork {
        fn new(answers: &[&[&str]]) -> Self {
            let answers = answers.iter().map(|answer| answer.iter().map(|ip| ip.parse().unwrap()).collect());
            Self { answers: RefCell::new(answers.collect()), dialled: RefCell::default() }
        }

        fn open(&self, is_participant: bool) -> Result<(), io::ErrorKind> {
            let uri = Uri::from_static("http://localhost:1");
            open_in(self, &uri, is_participant).now_or_never().unwrap().map_err(|error| error.kind())
        }
    }

    #[test]
    fn participants_have_no_link_local_or_metadata_address() {
        let metadata = ["169.254.169.254", "::ffff:169.254.169.254", "100.100.100.200", "fd00:ec2::254"];
        for address in metadata.into_iter().chain(["fe80::1", "224.0.0.1", "255.255.255.255", "0.0.0.0", "::"]) {
            let network = FakeNetwork::new(&[&[address]]);
            assert_eq!(network.open(true), Err(io::ErrorKind::PermissionDenied), "{address}");
            assert!(network.dialled.take().is_empty(), "{address}");
        }
        for address in ["127.0.0.1", "10.0.0.1", "::1", "fd00::1", "192.0.2.1"] {
            let network = FakeNetwork::new(&[&[address]]);
            assert_eq!(network.open(true), Ok(()), "{address}");
            assert_eq!(network.dialled.take(), [address]);
        }
    }

    #[test]
    fn a_dns_answer_that_changes_is_checked_for_each_connection() {
        let network = FakeNetwork::new(&[&["192.0.2.1"], &["169.254.169.254"], &["169.254.169.254", "192.0.2.2"]]);
        assert_eq!(network.open(true), Ok(()));
        assert_eq!(network.open(true), Err(io::ErrorKind::PermissionDenied));
        assert_eq!(network.open(true), Ok(()));
        assert_eq!(network.dialled.take(), ["192.0.2.1", "192.0.2.2"]);
    }

    #[test]
    fn a_node_may_have_a_link_local_address() {
        let network = FakeNetwork::new(&[&["fe80::1"]]);
        assert_eq!(network.open(false), Ok(()));
        assert_eq!(network.dialled.take(), ["fe80::1"]);
    }
}
