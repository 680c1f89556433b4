//! A proxy between an application and its database. It reports the messages of two-phase commit and can hold them back.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMessage {
    /// The application asks the database to prepare.
    Prepare,
    /// The database replies that it has prepared.
    Prepared,
    /// The application sends the outcome.
    Settle,
}

const PREPARES: [&[u8]; 2] = [b"PREPARE TRANSACTION", b"XA PREPARE"];
const SETTLES: [&[u8]; 4] = [b"COMMIT PREPARED", b"ROLLBACK PREPARED", b"XA COMMIT", b"XA ROLLBACK"];

/// What happens to the messages that are held back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    Waiting,
    Delivered,
    Lost,
}

#[derive(Debug)]
pub struct DatabaseProxy {
    pub port: u16,
    seen: mpsc::Receiver<CommitMessage>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    database: u16,
    seen: mpsc::Sender<CommitMessage>,
    to_hold: Mutex<Vec<CommitMessage>>,
    held: watch::Sender<Held>,
}

impl DatabaseProxy {
    /// A proxy of the database at this port.
    pub async fn start(database: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, seen) = mpsc::channel(1_000);
        let held = watch::Sender::new(Held::Waiting);
        let shared = Arc::new(Shared { database, seen: sender, to_hold: Mutex::default(), held });
        let own = Arc::clone(&shared);
        drop(tokio::spawn(async move {
            while let Ok((application, _)) = listener.accept().await {
                let Ok(database) = TcpStream::connect(("127.0.0.1", own.database)).await else { continue };
                application.set_nodelay(true).unwrap();
                database.set_nodelay(true).unwrap();
                let preparing = Arc::new(AtomicBool::new(false));
                let (from_application, to_application) = application.into_split();
                let (from_database, to_database) = database.into_split();
                drop(tokio::spawn(requests(Arc::clone(&own), from_application, to_database, Arc::clone(&preparing))));
                drop(tokio::spawn(replies(Arc::clone(&own), from_database, to_application, preparing)));
            }
        }));
        Self { port, seen, shared }
    }

    /// Holds back these messages from now on, and forgets which were seen before.
    pub fn hold(&mut self, messages: &[CommitMessage]) {
        *self.shared.to_hold() = messages.to_vec();
        self.shared.held.send_replace(Held::Waiting);
        while self.seen.try_recv().is_ok() {}
    }

    /// Delivers the messages that were held back, or drops them.
    pub fn release(&mut self, deliver: bool) {
        self.shared.held.send_replace(if deliver { Held::Delivered } else { Held::Lost });
    }

    pub async fn wait_for(&mut self, message: CommitMessage) {
        while self.seen.recv().await.unwrap() != message {}
    }
}

impl Shared {
    fn to_hold(&self) -> MutexGuard<'_, Vec<CommitMessage>> {
        self.to_hold.lock()
    }

    /// Whether the message is to be delivered. Waits while it is held back.
    async fn passes(&self, message: CommitMessage) -> bool {
        let hold = self.to_hold().contains(&message);
        self.seen.send(message).await.unwrap();
        let mut held = self.held.subscribe();
        !hold || *held.wait_for(|held| *held != Held::Waiting).await.unwrap() == Held::Delivered
    }
}

fn contains(bytes: &[u8], one_of: &[&[u8]]) -> bool {
    one_of.iter().any(|what| bytes.windows(what.len()).any(|window| window == *what))
}

/// A statement arrives in one piece: statements are short, and the connection is on loopback.
async fn requests(shared: Arc<Shared>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf, preparing: Arc<AtomicBool>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let bytes = &buffer[..count];
        let prepare = contains(bytes, &PREPARES);
        let settle = || contains(bytes, &SETTLES).then_some(CommitMessage::Settle);
        let message = if prepare { Some(CommitMessage::Prepare) } else { settle() };
        if let Some(message) = message
            && !shared.passes(message).await
        {
            return;
        }
        preparing.fetch_or(prepare, Ordering::SeqCst);
        if to.write_all(bytes).await.is_err() {
            return;
        }
    }
}

/// The first bytes after a request to prepare are its reply.
async fn replies(shared: Arc<Shared>, mut from: OwnedReadHalf, mut to: OwnedWriteHalf, preparing: Arc<AtomicBool>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if preparing.swap(false, Ordering::SeqCst) && !shared.passes(CommitMessage::Prepared).await {
            return;
        }
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
