//! Finds out whether a node still serves. A frozen node, or one behind a broken link, keeps its connections open.

use std::{sync::Arc, time::Duration};

use futures_util::future::{FutureExt as _, Shared};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};
use verdict_proto::v1::{ClusterStatusRequest, operator_client::OperatorClient};

use super::{
    call::Caller,
    error::{ErrorClass, classify},
};
use crate::CheckedChannel;

/// How long an attempt waits before its node is probed, and the time between two probes. Above the default attempt timeout.
const PROBE_EVERY: Duration = Duration::from_millis(600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 5;

/// The time between the probes of a call. If several have failed, the whole cluster is probably slow: more probes and
/// repeats would keep it so.
fn interval(failed_probes: u32) -> Duration {
    PROBE_EVERY * (1 << failed_probes.saturating_sub(1).min(MAX_DOUBLINGS))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Serving,
    NotServing,
    Silent,
}

/// The latest probe of a node, which all calls share.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    sent_at: Instant,
    result: Shared<oneshot::Receiver<Health>>,
}

impl Caller {
    /// The node for the next attempt. Suspected nodes are probed meanwhile, so that no call has to find out if they are back.
    pub(super) fn pick(&self, now: Instant) -> (String, CheckedChannel) {
        let (picked, suspects) = {
            let routes = &mut self.state().routes;
            (routes.pick(), routes.take_due_suspects(now))
        };
        for (node, channel) in suspects {
            self.probe(&node, channel);
        }
        picked
    }

    /// Waits until the node is silent, or with `needs_service` until it says that it does not serve.
    pub(super) async fn until_failed(
        &self,
        node: &str,
        channel: &CheckedChannel,
        needs_service: bool,
        failed_probes: u32,
    ) -> Health {
        loop {
            sleep(interval(failed_probes)).await;
            match self.probe(node, channel.clone()).result.await {
                Ok(Health::Silent) => return Health::Silent,
                Ok(Health::NotServing) if needs_service => return Health::NotServing,
                _ => {}
            }
        }
    }

    fn probe(&self, node: &str, channel: CheckedChannel) -> Probe {
        let mut state = self.state();
        let mut of_removed_node = None;
        let latest = state.routes.latest_probe(node).unwrap_or(&mut of_removed_node);
        if let Some(probe) = latest.as_ref().filter(|probe| probe.sent_at.elapsed() < PROBE_EVERY / 2) {
            return probe.clone();
        }
        let (sender, result) = oneshot::channel();
        let sent_at = Instant::now();
        let request = self.request(ClusterStatusRequest {});
        let within = PROBE_TIMEOUT.max(self.attempt_timeout());
        let shared = Arc::clone(&self.state);
        let node = node.to_owned();
        drop(tokio::spawn(async move {
            let health = match timeout(within, OperatorClient::new(channel).cluster_status(request)).await {
                Ok(Ok(reply)) if reply.get_ref().not_serving.is_empty() => Health::Serving,
                Ok(Ok(_)) => Health::NotServing,
                Ok(Err(status)) if !matches!(classify(&status), ErrorClass::Unanswered { .. }) => Health::Serving,
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Health::Serving,
                Ok(Err(_)) | Err(_) => Health::Silent,
            };
            sender.send(shared.lock().routes.record_probe(&node, health, sent_at)).ok();
        }));
        latest.insert(Probe { sent_at, result: result.shared() }).clone()
    }
}
