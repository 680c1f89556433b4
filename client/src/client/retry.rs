//! Sends a call to one node after another until there is an answer or the deadline has passed.

use std::{future::Future, pin::pin, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};
use verdict_types::Xid;

use super::{
    call::{Caller, NoAnswer},
    dating,
    error::{CallError, ErrorClass, RefusalCode, classify, explain_absence, is_connection_refused, refusal_text},
    probe::Health,
    window::Slot,
};
use crate::{CheckedChannel, wire};

/// How long an attempt can last while its node answers other calls, in attempt timeouts. If the call or its reply was
/// lost, it is sent again only after this time.
const MAX_ATTEMPT_TIMEOUTS: u32 = 8;

impl Caller {
    /// `attempt` sends the call to a node, and is given the longest time that it can wait for the reply.
    pub(super) async fn retry<R, T, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        start: Instant,
        deadline: Duration,
        slot: Option<Slot>,
        unsent: Option<Xid>,
        attempt: impl Fn(&str, CheckedChannel, Duration) -> F,
        read: impl Fn(R) -> Result<T, NoAnswer>,
    ) -> Result<T, CallError> {
        let mut attempts = 0;
        let node_count = self.state().routes.configured();
        // Attempts that failed at once do not count: they do not show how long an answer takes.
        let mut timed_out = 0;
        let mut pauses = 0;
        let mut redirected = false;
        // An attempt without an answer may have been logged, even if later attempts are refused as overloaded.
        let mut only_overloaded = true;
        let mut health = Health::Serving;
        let mut failed_probes = 0;
        let mut last_error = None;
        // An error that no node has sent, such as that of a closed connection.
        let mut last_failure = None;
        let mut only_refused = true;
        loop {
            let now = Instant::now();
            let (node, channel) = self.pick(now);
            let left = deadline.saturating_sub(now - start);
            let attempt_timeout = self.attempt_timeout().saturating_mul(1 << (timed_out / node_count).min(8)).min(left);
            let max_wait = attempt_timeout.saturating_mul(MAX_ATTEMPT_TIMEOUTS).min(left);
            attempts += 1;
            // Not twice in a row: some calls are answered without a majority.
            let needs_service = std::mem::replace(&mut health, Health::Serving) != Health::NotServing;
            let reply = tokio::select! {
                biased;
                reply = self.wait_for_reply(&node, attempt_timeout, max_wait, attempt(&node, channel.clone(), max_wait)) => reply,
                failed = self.until_failed(&node, &channel, needs_service, failed_probes) => {
                    (health, pauses) = (failed, 0);
                    None
                }
            };
            // The node applies the same timeout, and may report it just before ours fires.
            let is_late = matches!(&reply, Some(Err(status)) if status.code() == Code::DeadlineExceeded);
            timed_out += u32::from(is_late || reply.is_none() || now.elapsed() >= max_wait);
            failed_probes += u32::from(health != Health::Serving);
            only_refused &= matches!(&reply, Some(Err(status)) if is_connection_refused(status));

            let (pause_at_least, status) = match reply {
                Some(Ok(reply)) => {
                    failed_probes = 0;
                    self.learn_members(reply.metadata());
                    let leader = reply.metadata().get(wire::LEADER_ADDRESS).and_then(|value| value.to_str().ok());
                    self.state().routes.record_answer(&node, leader, Instant::now());
                    slot.iter().for_each(Slot::record_success);
                    match read(reply.into_inner()) {
                        Ok(answer) => return Ok(answer),
                        Err(NoAnswer::Refused(code, text)) => return Err(CallError::Refused { code, text }),
                        Err(NoAnswer::Retry(text)) => {
                            only_overloaded = false;
                            (Duration::ZERO, Status::internal(text))
                        }
                    }
                }
                Some(Err(status)) => match classify(&status) {
                    // A proxy may send it, and an earlier attempt may have arrived.
                    ErrorClass::Refused(_) if status.code() == Code::Unimplemented && !only_overloaded => {
                        let last = Box::new(Status::unimplemented(refusal_text(&status)));
                        return Err(CallError::Unknown { waited: start.elapsed(), attempts, node, last });
                    }
                    ErrorClass::Refused(code) => {
                        self.state().routes.record_answer(&node, None, Instant::now());
                        return Err(CallError::Refused { code, text: refusal_text(&status) });
                    }
                    ErrorClass::Overloaded { retry_after } => {
                        slot.iter().for_each(Slot::record_overload);
                        self.state().routes.record_answer(&node, None, Instant::now());
                        // Otherwise all calls that were refused at the same time would come back at the same time.
                        (retry_after + self.jitter(retry_after) / 2, status)
                    }
                    ErrorClass::NotLeader { leader, retry_after } => {
                        only_overloaded = false;
                        let moved = self.redirect(&node, leader.as_deref());
                        if moved && !std::mem::replace(&mut redirected, true) {
                            continue;
                        }
                        (retry_after, status)
                    }
                    ErrorClass::Unanswered { leader, retry_after } => {
                        self.learn_date(status.metadata());
                        if let Some(refusal) = unsent.and_then(|xid| dating::refusal(&status, xid, start.elapsed())) {
                            return Err(refusal);
                        }
                        only_overloaded = false;
                        self.record_unanswered(&node, now, &status, leader.as_deref());
                        (retry_after, status)
                    }
                },
                None => {
                    only_overloaded = false;
                    let end = Instant::now();
                    let since = if health == Health::Serving { end - attempt_timeout } else { end };
                    self.state().routes.record_no_answer(&node, since, end);
                    let waited = (end - now).as_millis();
                    (Duration::ZERO, Status::deadline_exceeded(format!("no answer within {waited} ms")))
                }
            };
            redirected = false;
            pauses += 1;
            let pause = self.pause(pauses).saturating_sub(now.elapsed()).max(pause_at_least);
            let waited = start.elapsed();
            // An attempt that the deadline cuts short would turn the refusals into an unknown outcome.
            let margin = if only_overloaded { deadline / 20 } else { Duration::ZERO };
            if waited + pause + margin >= deadline {
                if only_overloaded {
                    let code = RefusalCode::Overloaded;
                    return Err(CallError::Refused { code, text: status.message().to_owned() });
                }
                // An attempt that the deadline has cut short says less than the one before it.
                let is_cut_short = left < self.attempt_timeout() && wire::detail(&status).is_none();
                let earlier = last_error.or(last_failure.filter(|_| waited >= deadline));
                let (node, status) = earlier.filter(|_| is_cut_short).unwrap_or((node, status));
                let is_absent = only_refused && !self.state().routes.knows_members();
                let status = if is_absent { explain_absence(status) } else { status };
                return Err(CallError::Unknown { waited, attempts, node, last: Box::new(status) });
            }
            tracing::debug!(node, attempts, ?pause, %status, "call not answered, will retry");
            if wire::detail(&status).is_some() {
                last_error = Some((node, status));
            } else {
                last_failure = Some((node, status));
            }
            sleep(pause).await;
        }
    }

    /// Waits for the reply to an attempt that is sent now. Returns `None` if the node has answered no call for
    /// `attempt_timeout`, or after `max_wait`.
    ///
    /// While the node answers other calls, this one takes long. To send it again would only give the node more work.
    async fn wait_for_reply<T>(
        &self,
        node: &str,
        attempt_timeout: Duration,
        max_wait: Duration,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        let mut reply = pin!(reply);
        let sent = Instant::now();
        let mut wait = attempt_timeout;
        loop {
            if let Ok(reply) = timeout(wait.saturating_sub(sent.elapsed()), &mut reply).await {
                return Some(reply);
            }
            let last_answer = self.state().routes.last_answer_if_preferred(node)?;
            let extended = last_answer.saturating_duration_since(sent).saturating_add(attempt_timeout).min(max_wait);
            if extended <= wait {
                return None;
            }
            wait = extended;
        }
    }

    /// Records that an attempt, sent to `node` at `since`, ended with [`ErrorClass::Unanswered`].
    pub(super) fn record_unanswered(&self, node: &str, since: Instant, status: &Status, leader: Option<&str>) {
        if wire::detail(status).is_some() {
            self.redirect(node, leader);
        } else {
            self.state().routes.record_no_answer(node, since, Instant::now());
        }
    }

    /// Records that a node answered but cannot serve the call. Returns true if the next attempt goes to `leader`, the
    /// node that it named.
    pub(super) fn redirect(&self, node: &str, leader: Option<&str>) -> bool {
        let mut state = self.state();
        let now = Instant::now();
        state.routes.move_on(node);
        let leader = leader.filter(|leader| *leader != node);
        state.routes.record_answer(node, leader, now);
        leader.is_some_and(|leader| state.routes.pick().0 == leader)
    }
}
