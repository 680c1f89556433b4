//! The console of `verdict dev`: one address that leads to the HTTP port of a node that runs.

use std::{convert::Infallible, io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional, sink},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::processes::ProcessError;

/// A paused node accepts connections, but does not reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const NO_NODE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\nretry-after: 1\r\n\
    connection: close\r\n\r\nNo node answers. Try again.\n";

/// Listens at the HTTP port of a node, and replaces it with a free one for that node.
pub(super) async fn take_port(port: &mut u16) -> Result<TcpListener, ProcessError> {
    let wanted = *port;
    let error = |source: io::Error| ProcessError::Port { port: wanted, source };
    let listener = TcpListener::bind(("127.0.0.1", wanted)).await.map_err(error)?;
    *port = TcpListener::bind("127.0.0.1:0").await.and_then(|free| free.local_addr()).map_err(error)?.port();
    Ok(listener)
}

pub(super) async fn serve(listener: TcpListener, nodes: Vec<String>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((browser, _)) => drop(connections.spawn(forward(browser, nodes.clone()))),
            Err(_) => sleep(PROBE_INTERVAL).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Ends the connection when its node no longer replies. The browser then opens another one.
async fn forward(mut browser: TcpStream, nodes: Vec<String>) {
    for address in &nodes {
        if is_alive(address).await
            && let Ok(mut node) = TcpStream::connect(address).await
        {
            // Fails only on a closed connection.
            browser.set_nodelay(true).and(node.set_nodelay(true)).ok();
            let until_lost = async {
                while is_alive(address).await {
                    sleep(PROBE_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = copy_bidirectional(&mut browser, &mut node) => {}
                () = until_lost => {}
            }
            return;
        }
    }
    // Fails only if the browser has left.
    drop(timeout(PROBE_TIMEOUT, refuse(browser)).await);
}

/// Replies, because some clients hang if their first connection is closed at once.
async fn refuse(mut browser: TcpStream) -> io::Result<()> {
    browser.read_u8().await?;
    browser.write_all(NO_NODE).await?;
    browser.shutdown().await?;
    // Unread bytes would reset the connection.
    copy(&mut browser, &mut sink()).await.map(drop)
}

async fn is_alive(address: &str) -> bool {
    let probe = async {
        let mut node = TcpStream::connect(address).await?;
        node.write_all(b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n").await?;
        node.read_u8().await
    };
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(_)))
}
