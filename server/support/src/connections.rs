//! Limits the connections that a process accepts, so that it can always open the files that it needs.
//!
//! ```text
//!   limit of open files ─┬─ 3/4   accepted gRPC connections; further ones are closed at once
//!                        ├─ 1/16  connections of browsers
//!                        ├─ 1/8   connections to web services, and to participants that use JSON
//!                        └─ rest  the log, snapshots, connections to other nodes, participants and databases
//! ```
//!
//! With TLS, each handshake has a task of its own and a time limit.
//!
//! A connection that does not send the HTTP/2 preface in time is closed. From then on the server's pings detect dead
//! clients; a client that answers them may stay idle for any time.

use std::{
    collections::BTreeSet,
    future::pending,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, Sleep, sleep, timeout},
};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;
use verdict_client::{Caller, tls::Tls};
use verdict_engine::ConnectionOwner;

use super::runtime;

/// How long a client may take to send the HTTP/2 preface, `PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n`.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
const PREFACE_BYTES: usize = 24;

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often refused connections are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait after an error such as lack of memory, since the next attempt would fail as well.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Raises the soft limit of open files to the hard one, and returns the limit in force.
pub fn raise_open_files() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, "could not raise the limit of open files");
            current
        }
    };
    limit.map_or(Semaphore::MAX_PERMITS, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Half of the files for such connections, because those of ended requests stay open for a while.
pub fn max_http_requests() -> usize {
    raise_open_files() / 16
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    open_files: usize,
    preface_timeout: Duration,
}

impl ConnectionLimits {
    pub fn new(open_files: usize) -> Self {
        Self { open_files, preface_timeout: PREFACE_TIMEOUT }
    }

    /// For the HTTP port: a twelfth of the files, of which 3/4 are connections.
    pub fn for_browsers(open_files: usize) -> Self {
        Self::new(open_files / 12)
    }

    fn connections(self) -> usize {
        (self.open_files - self.open_files / 4).clamp(1, Semaphore::MAX_PERMITS)
    }
}

/// Accepts connections for as long as the stream is read.
pub fn accept(listener: TcpListener, limits: ConnectionLimits) -> impl Stream<Item = io::Result<Connection>> + Send {
    let permits = Arc::new(Semaphore::new(limits.connections()));
    let acceptor = Acceptor { listener, limits, permits, refused: 0, logged: None };
    stream::unfold(acceptor, |mut acceptor| async move { Some((Ok(acceptor.next().await), acceptor)) })
}

struct Acceptor {
    listener: TcpListener,
    limits: ConnectionLimits,
    permits: Arc<Semaphore>,
    /// Connections refused since the last log line.
    refused: u64,
    logged: Option<Instant>,
}

impl Acceptor {
    async fn next(&mut self) -> Connection {
        loop {
            let (socket, client) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                // The client has disconnected already.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
                self.log_refused(client);
                continue;
            };
            // Otherwise small replies may be delayed by 40 ms. Fails only on a closed connection.
            socket.set_nodelay(true).ok();
            let timeout = Box::pin(sleep(self.limits.preface_timeout));
            return Connection { socket, preface: Some(Preface { missing: PREFACE_BYTES, timeout }), _permit: permit };
        }
    }

    fn log_refused(&mut self, client: SocketAddr) {
        self.refused += 1;
        if self.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            let connections = self.limits.connections();
            let open_files = self.limits.open_files;
            tracing::warn!(
                refused = self.refused, last = %client, connections, open_files,
                "refused connections because of the limit of open files; raise it (ulimit -n, LimitNOFILE)"
            );
            (self.refused, self.logged) = (0, Some(Instant::now()));
        }
    }
}

#[derive(Debug)]
pub struct Connection {
    socket: TcpStream,
    /// None once the preface has arrived.
    preface: Option<Preface>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct Preface {
    /// Bytes.
    missing: usize,
    timeout: Pin<Box<Sleep>>,
}

/// Runs a TLS handshake, and returns `None` if it takes too long. Handshakes have threads of their own: when hundreds of
/// clients connect at once, Raft must not wait for their signatures.
pub async fn handshake<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Option<T> {
    static THREADS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        runtime::build(runtime::few_workers())
            .inspect_err(|error| tracing::warn!(%error, "TLS handshakes have no threads of their own"))
    });
    let work = timeout(HANDSHAKE_TIMEOUT, work);
    let task = match &*THREADS {
        Ok(threads) => threads.spawn(work),
        Err(_) => tokio::spawn(work),
    };
    task.await.ok()?.ok()
}

/// A certificate, and the callers that are blocked.
pub(crate) type Security = (Tls, watch::Receiver<BTreeSet<Caller>>);

/// Identifies the owners of all connections, if there is TLS. Those that fail are closed, and so are those whose owner is
/// blocked later.
pub(crate) fn identify(
    connections: impl Stream<Item = io::Result<Connection>> + Send,
    security: Option<Security>,
) -> impl Stream<Item = io::Result<Identified>> + Send {
    let identify = move |connection: io::Result<Connection>| {
        let security = security.clone();
        async move {
            let Some((tls, mut blocked)) = security else { return connection.map(Identified::Plain).ok() };
            let connection = connection.ok()?;
            let address = connection.socket.peer_addr().ok();
            match handshake(async move { tls.accept_anybody(connection).await }).await? {
                Ok((stream, identity)) => {
                    let owner = identity.map(|identity| identity.caller);
                    let caller = owner.clone();
                    let until_blocked = async move {
                        let Some(caller) = caller else { return pending::<()>().await };
                        if blocked.wait_for(|blocked| blocked.contains(&caller)).await.is_err() {
                            // The node is stopping, and ends its connections itself.
                            pending::<()>().await;
                        }
                    };
                    Some(Identified::Tls { stream: Box::new(stream), owner, until_blocked: Box::pin(until_blocked) })
                }
                Err(error) => {
                    tracing::info!(?address, %error, "a TLS handshake failed");
                    None
                }
            }
        }
    };
    // The limit of connections is a limit of handshakes too.
    connections.map(identify).buffer_unordered(usize::MAX).filter_map(async |identified| identified.map(Ok))
}

/// A connection whose owner is known.
pub enum Identified {
    Plain(Connection),
    Tls {
        stream: Box<TlsStream<Connection>>,
        /// None if it showed no certificate.
        owner: Option<Caller>,
        until_blocked: Pin<Box<dyn Future<Output = ()> + Send>>,
    },
}

impl Connected for Identified {
    type ConnectInfo = ConnectionOwner;

    fn connect_info(&self) -> ConnectionOwner {
        match self {
            Self::Plain(_) => ConnectionOwner::Unchecked,
            Self::Tls { owner: Some(caller), .. } => ConnectionOwner::Certified(caller.clone()),
            Self::Tls { owner: None, .. } => ConnectionOwner::Anonymous,
        }
    }
}

impl AsyncRead for Identified {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(connection).poll_read(cx, buffer),
            Self::Tls { stream, until_blocked, .. } => match until_blocked.as_mut().poll(cx) {
                Poll::Ready(()) => Poll::Ready(Err(io::Error::other("the caller was blocked"))),
                Poll::Pending => Pin::new(stream).poll_read(cx, buffer),
            },
        }
    }
}

impl AsyncWrite for Identified {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(connection).poll_write(cx, bytes),
            Self::Tls { stream, .. } => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(connection).poll_write_vectored(cx, slices),
            Self::Tls { stream, .. } => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(connection) => connection.is_write_vectored(),
            Self::Tls { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(connection).poll_flush(cx),
            Self::Tls { stream, .. } => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(connection).poll_shutdown(cx),
            Self::Tls { stream, .. } => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        // Read before checking the timeout: after a pause of this process the preface may have arrived meanwhile.
        let read = Pin::new(&mut this.socket).poll_read(cx, buffer);
        if let Some(preface) = &mut this.preface {
            preface.missing = preface.missing.saturating_sub(buffer.filled().len() - before);
            if preface.missing == 0 {
                this.preface = None;
            } else if read.is_pending() && preface.timeout.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        sync::oneshot,
    };
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    use super::*;
    use crate::listener;

    /// Starts a server that accepts three connections.
    async fn serve(preface_timeout: Duration) -> (SocketAddr, oneshot::Sender<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = identify(accept(listener, ConnectionLimits { open_files: 4, preface_timeout }), None);
        let (stop, stopped) = oneshot::channel::<()>();
        let (_, health) = tonic_health::server::health_reporter();
        let server = listener::server().add_service(health);
        tokio::spawn(server.serve_with_incoming_shutdown(incoming, async move {
            stopped.await.ok();
        }));
        (address, stop)
    }

    /// Whether the server closes the connection.
    async fn is_closed(socket: &mut TcpStream) -> bool {
        let end = async { while socket.read(&mut [0; 256]).await.is_ok_and(|bytes| bytes > 0) {} };
        timeout(Duration::from_secs(10), end).await.is_ok()
    }

    #[tokio::test]
    async fn a_connection_without_preface_is_closed_and_an_idle_client_stays_connected() {
        let (address, _stop) = serve(Duration::from_millis(200)).await;
        // `client` would reconnect. It cannot here, because the other connections use up the limit.
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await;
        let mut client = HealthClient::new(channel.unwrap());
        client.check(HealthCheckRequest::default()).await.unwrap();
        let (mut silent, mut slow) =
            (TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap());
        slow.write_all(b"PRI * HTTP/2.0").await.unwrap();
        assert!(is_closed(&mut silent).await && is_closed(&mut slow).await);
        let _full = (TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap());
        client.check(HealthCheckRequest::default()).await.unwrap();
    }

    #[tokio::test]
    async fn hundreds_of_clients_connect_before_the_first_is_accepted() {
        let (_listener, address) = listener::bind("127.0.0.1:0").await.unwrap();
        let clients = futures_util::future::try_join_all((0..400).map(|_| TcpStream::connect(address)));
        timeout(Duration::from_secs(10), clients).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_is_closed_until_another_one_ends() {
        let (address, _stop) = serve(Duration::from_secs(60)).await;
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(TcpStream::connect(address).await.unwrap());
        }
        assert!(is_closed(&mut TcpStream::connect(address).await.unwrap()).await);
        drop(open.pop());
        let channel = || tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        let replies = async {
            while HealthClient::new(channel()).check(HealthCheckRequest::default()).await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(10), replies).await.unwrap();
    }
}
