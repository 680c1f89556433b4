//! Keeps work that may compute for long from delaying Raft, which runs on the same runtime.

use futures_util::future::BoxFuture;

/// A frequent request up to this size takes less time than passing it to another thread.
pub const LIGHT_BYTES: usize = 8 << 10;

/// Like `work.await`, but other threads poll it. Its timers, connections and tasks belong to the caller's runtime.
#[cfg(not(madsim))]
pub async fn run<T: Send + 'static>(work: BoxFuture<'static, T>) -> T {
    use std::panic::{AssertUnwindSafe, resume_unwind};

    use futures_util::FutureExt as _;
    use tokio::runtime::{Handle, RuntimeFlavor};
    use verdict_client::wire::CallerTrace;

    if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return work.await;
    }
    let work = CallerTrace::scope(CallerTrace::current(), work);
    let (mut sender, result) = tokio::sync::oneshot::channel();
    spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result = AssertUnwindSafe(work).catch_unwind() => drop(sender.send(result)),
        }
    }));
    result.await.expect("the threads never end").unwrap_or_else(|panic| resume_unwind(panic))
}

/// `block_in_place` would move the runtime's own tasks through dozens of threads, and the allocator keeps memory for each.
#[cfg(not(madsim))]
fn spawn(mut work: BoxFuture<'static, ()>) {
    use std::{future::poll_fn, sync::LazyLock};

    use tokio::runtime::{Builder, Handle, Runtime};

    /// More threads would take the processors from Raft's.
    static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_multi_thread().worker_threads(4).thread_name("heavy-work").build().expect("it opens no files")
    });

    let home = Handle::current();
    drop(THREADS.spawn(poll_fn(move |context| {
        let _entered = home.enter();
        work.as_mut().poll(context)
    })));
}

/// Computing takes no simulated time.
#[cfg(madsim)]
pub async fn run<T>(work: BoxFuture<'static, T>) -> T {
    work.await
}

#[cfg(all(test, not(madsim)))]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::{future::pending, sync::mpsc, thread, time::Duration};

    use futures_util::FutureExt as _;
    use tokio::{spawn, sync::oneshot, time::timeout};

    use super::run;

    const PATIENCE: Duration = Duration::from_secs(30);

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_go_on_meanwhile_and_stay_on_their_thread() {
        let before = spawn(async { thread::current().id() }).await.unwrap();
        let blocking = async {
            let (sender, receiver) = mpsc::channel();
            spawn(async move { sender.send(thread::current().id()) });
            receiver.recv_timeout(PATIENCE)
        };
        assert_eq!(spawn(run(blocking.boxed())).await.unwrap(), Ok(before));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_ends_when_its_caller_gives_up() {
        let (sender, receiver) = oneshot::channel::<()>();
        let endless = pending().map(|()| drop(sender));
        timeout(Duration::from_millis(20), run(endless.boxed())).await.unwrap_err();
        timeout(PATIENCE, receiver).await.unwrap().unwrap_err();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[should_panic(expected = "in the work")]
    async fn a_panic_reaches_the_caller() {
        run::<()>(async { panic!("in the work") }.boxed()).await;
    }
}
