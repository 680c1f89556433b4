//! The requests that are running. A repeat joins its original, and takes no second task or connection.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::{Code, Status};
use verdict_types::{BranchId, ResourceName};

use crate::{RunError, Stamp};

/// What a repeat has in common with its original.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestKey {
    branch: BranchId,
    resource: ResourceName,
    /// Whatever else tells requests with the same type of reply apart.
    flags: [bool; 2],
    cluster: ([u8; 16], u64),
}

impl RequestKey {
    /// Returns the key and the term.
    pub(crate) fn new(stamp: &Stamp, branch: BranchId, resource: &ResourceName, flags: [bool; 2]) -> (Self, u64) {
        (Self { branch, resource: resource.clone(), flags, cluster: (stamp.cluster.0, stamp.incarnation) }, stamp.term)
    }
}

type SharedReply<T> = Shared<oneshot::Receiver<Result<T, (Code, String)>>>;
type Table<T> = Arc<Mutex<BTreeMap<RequestKey, (u64, SharedReply<T>)>>>;

/// A request that runs.
pub(crate) struct Started<T> {
    pub(crate) is_repeat: bool,
    pub(crate) reply: BoxFuture<'static, Result<T, Status>>,
}

#[derive(Debug, Default)]
pub(crate) struct Running<T>(Table<T>);

impl<T: Clone + Send + Sync + 'static> Running<T> {
    /// Joins the running request with this key, or runs `work` in a task that holds what `admit` returns. The request of a
    /// former leader never joins: the resource manager has to see its stamp.
    pub(crate) fn start<P: Send + 'static>(
        &self,
        (key, term): (RequestKey, u64),
        admit: impl FnOnce() -> Result<P, RunError>,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<Started<T>, Status> {
        let mut table = self.0.lock();
        if let Some((highest, reply)) = table.get_mut(&key).filter(|(highest, _)| *highest <= term) {
            *highest = term;
            return Ok(Started { is_repeat: true, reply: receive(reply.clone()).boxed() });
        }
        let permit = admit()?;
        let (sender, reply) = oneshot::channel();
        let reply = reply.shared();
        let entry = (!table.contains_key(&key)).then(|| {
            table.insert(key.clone(), (term, reply.clone()));
            Entry { table: Arc::clone(&self.0), key }
        });
        drop(table);
        drop(tokio::spawn(async move {
            let result = work.await.map_err(|status| (status.code(), status.message().to_owned()));
            drop((entry, permit));
            // Fails if all callers have gone away.
            drop(sender.send(result));
        }));
        Ok(Started { is_repeat: false, reply: receive(reply).boxed() })
    }
}

async fn receive<T: Clone>(reply: SharedReply<T>) -> Result<T, Status> {
    reply.await.map_err(|_| RunError::Panicked)?.map_err(|(code, text)| Status::new(code, text))
}

/// Removes a request from the table when it ends, even by a panic.
struct Entry<T> {
    table: Table<T>,
    key: RequestKey,
}

impl<T> Drop for Entry<T> {
    fn drop(&mut self) {
        self.table.lock().remove(&self.key);
    }
}
