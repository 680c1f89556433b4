//! Keeps an agent's connections on the server that its connection string leads to now.

use parking_lot::Mutex;
use verdict_types::ServerMark;

use crate::NotAnswered;

#[tonic::async_trait]
pub trait Address: Send + Sync {
    /// Among several hosts, new connections lead to a server with one of these [names](ServerMark::name) only if no
    /// other one answers.
    fn skip_servers(&self, names: Vec<String>);

    /// Logs in afresh. If that reaches another primary than before, the open connections are not used again.
    ///
    /// # Errors
    /// [`NotAnswered`] if it reaches no primary. The open connections stay then.
    async fn follow(&self) -> Result<(), NotAnswered>;
}

/// The server that the latest fresh login has reached.
#[derive(Debug, Default)]
pub struct LastLogin(Mutex<Option<ServerMark>>);

impl LastLogin {
    /// Returns whether open connections may lead to another server than `reached`. `scanned` is that of the last scan.
    /// It alone would not do: a busy pool has connections to both servers, and the scan has used only one.
    pub fn record(&self, reached: &ServerMark, scanned: Option<ServerMark>) -> bool {
        let earlier = self.0.lock().replace(reached.clone());
        [earlier, scanned].iter().flatten().any(|known| !known.is_same_server(reached))
    }
}
