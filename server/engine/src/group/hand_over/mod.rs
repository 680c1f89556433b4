//! A leader that has a majority, but cannot do its work, hands the leadership to a node that can.
//!
//! The successor must reach all databases and endpoints that the leader reaches. It may still fail in the same way once it
//! has the leader's work, so the cluster pauses after a handover that did not help.

pub(crate) mod disk;
mod links;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use verdict_protocol::ResourceName;
use verdict_raft_log::{NodeId, Replica, Status, since_reply};

use self::links::LinkWatch;
use super::Group;
use crate::{
    cluster::{Attempts, GrpcPeers, Handover},
    participants::{Agents, Streams, SweepResults},
};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How often the other nodes are asked to call their participants, while the leader misses the same ones. A participant
/// that comes back, and that only they reach, waits this long. The first pause is shorter, because a probe may have been lost.
const ASK_PEERS_EVERY: Duration = Duration::from_secs(2);
/// When the leader probes those participants itself, after it has asked.
const OWN_PROBES_AFTER_MS: [u64; 3] = [0, 80, 160];
/// A participant that is redirected needs less time than this to reach the leader.
const REDIRECT_TIME: Duration = Duration::from_millis(700);
/// Behind a load balancer, a participant that has just tried a follower makes several further attempts in this time.
const REDIAL_TIME: Duration = Duration::from_millis(200);
/// An attempt to attach that comes this much later belongs to another outage.
const SAME_OUTAGE: Duration = Duration::from_secs(10);
/// How often a node hands over while it has working streams. Their participants may not reach the successor, which then
/// hands the leadership back.
const LEAVE_STREAMS_EVERY: Duration = Duration::from_secs(600);
/// A change of members that is not requested again for this long was given up.
const LEAVING_TIME: Duration = Duration::from_secs(5);
/// Raft may itself wait for the disk.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// `missed` are the resources that the successor is expected to reach.
pub(crate) async fn transfer(
    replica: &Replica,
    peers: &GrpcPeers,
    to: Option<NodeId>,
    reason: &str,
    missed: &[String],
) {
    // There may have been a handover meanwhile, to another node or for another reason. This is no sign that it did not help.
    let Some(before) = Some(replica.status()).filter(Status::leads) else { return };
    let handovers = &peers.handovers;
    let now = Instant::now();
    let Some(levels) = handovers.admit(is_in_series(peers, &before), missed, reason, now) else { return };
    let has_failed = |to: NodeId| {
        handovers.has_missed(to.0, missed, now)
            || !missed.is_empty() && handovers.has_handed_back(to.0, before.node.0, before.term, now)
    };
    if to.is_some_and(has_failed) {
        return;
    }
    match timeout(TRANSFER_TIMEOUT, replica.transfer_leadership(to)).await {
        Ok(Ok(())) => warn!("handed the leadership over: {reason}"),
        Ok(Err(error)) => warn!(%error, "could not hand the leadership over, will retry: {reason}"),
        Err(_) => warn!("could not hand the leadership over in time, will retry: {reason}"),
    }
    let status = replica.status();
    if !status.leads() {
        let handover = Handover { term: before.term, from: status.node.0, reason: reason.to_owned(), levels };
        handovers.record(handover.clone(), Instant::now());
        peers.announce_handover(&handover).await;
    }
}

fn is_in_series(peers: &GrpcPeers, own: &Status) -> bool {
    peers.handovers.is_in_series(own.node.0, own.term, peers.roster.voters().len())
}

/// Compares what the leader reaches with what its peers reach.
#[derive(Clone, Debug)]
pub(crate) struct Reach {
    pub(crate) group: Arc<Group>,
    pub(crate) peers: Arc<GrpcPeers>,
    pub(crate) replica: Replica,
    pub(crate) streams: Streams,
    pub(crate) agents: Agents,
    pub(crate) sweeps: Arc<SweepResults>,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
}

impl Reach {
    /// Acts if a database cannot be read, a participant does not reply, or the links to the other nodes are slow. Never returns.
    pub(crate) async fn watch_calls(self) {
        let (mut missed_before, mut ask_at, mut pause) = (None, Instant::now(), CHECK_EVERY);
        let mut links = LinkWatch::default();
        loop {
            let due = Instant::now() + CHECK_EVERY;
            sleep(CHECK_EVERY).await;
            let lateness = due.elapsed();
            let missed = Some((self.replica.status().term, self.lost()));
            let missed = missed.filter(|(_, lost)| self.group.leads() && !lost.is_empty());
            if missed != missed_before {
                (ask_at, pause) = (Instant::now(), CHECK_EVERY);
            }
            if missed.is_some() && Instant::now() >= ask_at {
                self.hand_over_for_calls().await;
                (ask_at, pause) = (Instant::now() + pause, ASK_PEERS_EVERY);
            }
            missed_before = missed;
            links.check(&self, lateness).await;
        }
    }

    async fn hand_over_for_calls(&self) {
        let lost = self.lost();
        let successors = tokio::select! {
            biased;
            never = self.probe_meanwhile(&lost) => match never {},
            successors = self.successors(&lost) => successors,
        };
        // A participant that replies here now and then would do the same at another node.
        let lost = self.lost();
        let mut better = Vec::from_iter(successors);
        better.retain(|(_, more)| more.iter().any(|name| lost.contains(name)));
        better.sort_by_key(|(_, more)| Reverse(more.len()));
        // The best one may be unable to lead, for example because its disk hangs.
        for (node, more) in better {
            let reason = format!("this node does not reach {}, and node {node} does", more.join(", "));
            transfer(&self.replica, &self.peers, Some(node), &reason, &more).await;
        }
    }

    /// Gives this node as much time as its peers have, and more tries. A participant may be slow or flaky for all of them.
    async fn probe_meanwhile(&self, lost: &[String]) -> Infallible {
        let probes = OWN_PROBES_AFTER_MS.map(|delay| async move {
            sleep(Duration::from_millis(delay)).await;
            self.group.dispatcher.reached_endpoints(|name| lost.iter().any(|it| it == name.as_str())).await
        });
        join_all(probes).await;
        std::future::pending().await
    }

    fn lost(&self) -> Vec<String> {
        self.group.dispatcher.silent().into_iter().chain(self.sweeps.failing()).map(String::from).collect()
    }

    /// Acts if the participants of a resource keep trying to attach at other nodes, and none reaches this one. Never returns.
    pub(crate) async fn watch_streams(self) {
        let (mut asked_at, mut may_leave_at) = (Instant::now(), Instant::now());
        let (mut outages, mut able) = (Outages::default(), BTreeMap::new());
        loop {
            let every = if outages.since.is_empty() { CHECK_EVERY } else { CHECK_EVERY / 2 };
            sleep(every.saturating_sub(asked_at.elapsed())).await;
            asked_at = Instant::now();
            let is_back = asked_at < may_leave_at && is_in_series(&self.peers, &self.replica.status());
            let may_leave = self.group.leads() && (!is_back || self.streams.misses_all());
            if !may_leave || self.streams.missed().is_empty() {
                (outages, able) = Default::default();
                continue;
            }
            let mut tried = outages.update(self.peers.attempts_to_attach(self.responsive_peers()).await, &self.streams);
            if outages.since.is_empty() {
                able.clear();
            } else if !tried.is_empty() && able.is_empty() {
                // This takes a second if calls time out, so it comes before it is needed.
                able = self.successors(&[]).await;
                outages.end_reached(&self.streams);
            }
            tried.retain(|(_, resource)| outages.is_due(resource, asked_at));
            if tried.is_empty() {
                continue;
            }
            sleep(REDIAL_TIME).await;
            outages.end_reached(&self.streams);
            tried.retain(|(node, it)| outages.since.contains_key(it) && able.contains_key(node) && self.stays(*node));
            let has_streams = !self.streams.misses_all();
            for (node, resource) in &tried {
                let reason = format!("{resource} reaches node {node}, but not this node");
                transfer(&self.replica, &self.peers, Some(*node), &reason, std::slice::from_ref(resource)).await;
                if has_streams && !self.replica.status().leads() {
                    may_leave_at = Instant::now() + LEAVE_STREAMS_EVERY;
                }
            }
            able.clear();
        }
    }

    /// Raft hands over to no other node, so waiting for the replies of others would only delay the handover.
    fn responsive_peers(&self) -> Vec<NodeId> {
        let has_replied =
            |node: &NodeId| since_reply(&self.replica, *node).is_some_and(|since| since <= self.election_max);
        self.peers.nodes().filter(has_replied).collect()
    }

    /// A node that is being removed would pass the leadership on at once.
    fn stays(&self, node: NodeId) -> bool {
        self.peers.roster.voters().contains(&node)
            && self.peers.leaving.lock().get(&node).is_none_or(|since| since.elapsed() > LEAVING_TIME)
    }

    /// The best nodes that reach all that this one reaches, each with what only it reaches. If resources are `wanted`, a
    /// node that reaches none of them is of no interest.
    async fn successors(&self, wanted: &[String]) -> BTreeMap<NodeId, Vec<String>> {
        let replies = self.peers.reached_participants(self.responsive_peers(), wanted).await;
        // A node that misses what another one reaches would have to hand over again.
        let is_surpassed = |reached: &BTreeSet<String>| {
            replies.iter().any(|(node, more)| self.stays(*node) && more != reached && more.is_superset(reached))
        };
        let others: Vec<_> = replies.iter().filter(|(_, reached)| !is_surpassed(reached)).cloned().collect();
        // Checked last, because participants that have just come back are reached by this node as well.
        let working = self.sweeps.working();
        let databases = self.agents.reached(&self.group, |name| !working.contains(name));
        // An endpoint that all others reach keeps none of them from taking over, so it gets only the short probe below.
        let is_missed_by_other =
            |name: &ResourceName| others.iter().any(|(_, reached)| !reached.contains(name.as_str()));
        let (endpoints, databases) = join(self.group.dispatcher.reached_endpoints(is_missed_by_other), databases).await;
        let own = endpoints.into_iter().chain(databases).chain(working).chain(self.sweeps.working());
        let mut own: BTreeSet<String> = own.map(ResourceName::into).collect();
        // One lost probe is no reason to change the leader.
        let missed = others.iter().flat_map(|(_, reached)| reached.difference(&own)).collect();
        let found = self.group.dispatcher.probe_again(missed).await;
        own.extend(found.into_iter().map(String::from));
        let able = others.into_iter().filter(|(node, reached)| self.stays(*node) && reached.is_superset(&own));
        able.map(|(node, reached)| (node, reached.difference(&own).cloned().collect())).collect()
    }
}

/// The resources that have no working stream here, and whose participants have tried other nodes.
#[derive(Default)]
struct Outages {
    /// When the first such attempt was seen, and the number of attempts at this node then.
    since: BTreeMap<String, (Instant, Option<u64>)>,
    attempts: BTreeMap<NodeId, BTreeMap<String, u64>>,
}

impl Outages {
    /// Returns who has tried where since the last update.
    fn update(&mut self, replies: Vec<(NodeId, Attempts)>, streams: &Streams) -> Vec<(NodeId, String)> {
        self.end_reached(streams);
        let (missed, own, mut tried) = (streams.missed(), streams.attempts(), Vec::new());
        for (node, Attempts { by_resource }) in replies {
            let Some(before) = self.attempts.insert(node, by_resource) else { continue };
            for resource in missed.iter().filter(|it| before.get(*it).or(Some(&0)) < self.attempts[&node].get(*it)) {
                self.since.entry(resource.clone()).or_insert((Instant::now(), own.get(resource).copied()));
                tried.push((node, resource.clone()));
            }
        }
        tried
    }

    fn end_reached(&mut self, streams: &Streams) {
        let (missed, own) = (streams.missed(), streams.attempts());
        self.since.retain(|resource, (since, attempts)| {
            missed.contains(resource) && own.get(resource) == attempts.as_ref() && since.elapsed() <= SAME_OUTAGE
        });
    }

    fn is_due(&self, resource: &str, at: Instant) -> bool {
        self.since.get(resource).is_some_and(|(since, _)| at >= *since + REDIRECT_TIME)
    }
}
