//! The time limit of a call. The code of a saga's step has a longer one than the table's own statements.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::NotAnswered;

/// The longest time limit of a saga, by default.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

/// Clones share the clock.
#[derive(Clone, Debug)]
pub(crate) struct TimeLimit {
    call_timeout: Duration,
    /// When the current part of the call began, and how long it may take.
    current: Arc<Mutex<(Instant, Duration)>>,
}

impl TimeLimit {
    pub(super) fn start(call_timeout: Duration) -> Self {
        Self { call_timeout, current: Arc::new(Mutex::new((Instant::now(), call_timeout))) }
    }

    /// Cancels the call when its time is over.
    pub(super) async fn enforce<T>(
        &self,
        call: impl Future<Output = Result<T, NotAnswered>>,
    ) -> Result<T, NotAnswered> {
        tokio::select! {
            biased;
            result = call => result,
            limit = self.wait_for_end() => {
                Err(NotAnswered::unavailable(format!("the database and the service's code took longer than {limit:?}")))
            }
        }
    }

    /// Runs the service's code. That of a step gets its own limit, and `call_timeout` begins anew after it.
    pub(super) async fn run_code<T>(&self, is_step: bool, code: impl Future<Output = T>) -> T {
        if !is_step {
            return code.await;
        }
        *self.current.lock() = (Instant::now(), STEP_TIMEOUT.max(self.call_timeout));
        let result = code.await;
        *self.current.lock() = (Instant::now(), self.call_timeout);
        result
    }

    /// Returns the limit that was exceeded.
    async fn wait_for_end(&self) -> Duration {
        loop {
            let (began, limit) = *self.current.lock();
            let left = limit.saturating_sub(began.elapsed());
            if left.is_zero() {
                return limit;
            }
            // The step may end meanwhile.
            sleep(left.min(self.call_timeout)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_has_an_hour_and_the_statements_after_it_the_usual_time() {
        for (is_step, code, ends_after) in [(false, 3000, 30), (true, 3000, 3030), (true, 4000, 3600)] {
            let (began, limit) = (Instant::now(), TimeLimit::start(Duration::from_secs(30)));
            let hangs = async {
                limit.run_code(is_step, sleep(Duration::from_secs(code))).await;
                pending::<Result<(), _>>().await
            };
            assert!(limit.enforce(hangs).await.is_err());
            assert_eq!(began.elapsed().as_secs(), ends_after);
        }
    }
}
