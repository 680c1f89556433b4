//! The tasks of a node. All of them end when the node stops.

use std::{future::Future, sync::Arc};

use tokio::sync::Semaphore;

#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    /// It never has a permit. Closing it ends every task.
    stopped: Arc<Semaphore>,
}

impl Tasks {
    pub(crate) fn new() -> Self {
        Self { stopped: Arc::new(Semaphore::new(0)) }
    }

    /// Runs `work` until it is done or the node stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Boxed, or the task would have room for it twice, and copy it several times.
        let (stopped, work) = (Arc::clone(&self.stopped), Box::pin(work));
        drop(tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.acquire() => {}
                () = work => {}
            }
        }));
    }

    pub(crate) fn stop(&self) {
        self.stopped.close();
    }
}
