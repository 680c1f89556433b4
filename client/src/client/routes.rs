//! Selects the node for each attempt.
//!
//! There is one connection for each node, opened on first use and shared by all calls. The leader is preferred once it
//! is known. A node that leaves an attempt unanswered is suspected of being down for a while: it is then tried last,
//! and is not preferred even if another node names it as the leader.

use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::options::{Options, OptionsError};
use crate::{Connector, Server};

/// How long a node is suspected. An election takes about as long, so the other nodes know the new leader by then.
const SUSPICION: Duration = Duration::from_secs(1);

/// How many times [`SUSPICION`] can double for an address that is not configured and has never answered: this client
/// may be unable to reach its network. The other nodes forward calls to the leader.
const MAX_DOUBLINGS: u32 = 6;

/// How many addresses are kept in addition to the configured ones. Only nodes that were added later are not configured.
const MAX_LEARNT: usize = 16;

#[derive(Debug)]
struct Node {
    address: String,
    channel: Channel,
    suspected_until: Option<Instant>,
    last_answer: Option<Instant>,
    /// Unanswered attempts since the last answer.
    unanswered: u32,
}

#[derive(Debug)]
pub(super) struct Routes {
    nodes: Vec<Node>,
    configured: usize,
    /// The addresses of the voters in the latest reply, separated by commas.
    members: String,
    preferred: usize,
    connect_timeout: Duration,
    connector: Connector,
}

impl Routes {
    /// `start` is a random number. It spreads clients over the nodes until they know the leader.
    pub(super) fn new(options: &Options, start: u64) -> Result<Self, OptionsError> {
        let (connect_timeout, connector) = (options.connect_timeout, options.connector.clone());
        let mut routes =
            Self { nodes: Vec::new(), configured: 0, members: String::new(), preferred: 0, connect_timeout, connector };
        for address in &options.nodes {
            let node = routes.node(address).ok_or_else(|| OptionsError::Address { address: address.clone() })?;
            routes.nodes.push(node);
        }
        let configured = routes.nodes.len();
        let start = start.checked_rem(configured as u64).ok_or(OptionsError::NoNodes)?;
        routes.configured = configured;
        routes.preferred = usize::try_from(start).unwrap_or(0);
        Ok(routes)
    }

    fn node(&self, address: &str) -> Option<Node> {
        let address = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/').to_owned();
        let channel = self.connector.connect(&endpoint(&address, self.connect_timeout)?, Server::AnyNode);
        Some(Node { address, channel, suspected_until: None, last_answer: None, unanswered: 0 })
    }

    /// The number of configured nodes, at least 1.
    pub(super) fn configured(&self) -> u32 {
        u32::try_from(self.configured).unwrap_or(u32::MAX)
    }

    /// Replaces the learnt addresses. The configured ones always stay, so an outdated list does no harm.
    pub(super) fn set_members(&mut self, members: &str) {
        if self.members == members || members.is_empty() {
            return;
        }
        members.clone_into(&mut self.members);
        let preferred = self.nodes[self.preferred].address.clone();
        let mut learnt = self.nodes.split_off(self.configured);
        for address in members.split(',').take(MAX_LEARNT) {
            if self.index(address).is_none() {
                let known = learnt.iter().position(|node| node.address == address).map(|at| learnt.swap_remove(at));
                let node = known.or_else(|| self.node(address));
                self.nodes.extend(node);
            }
        }
        self.preferred = self.index(&preferred).unwrap_or(0);
    }

    /// The configured nodes in turn, and the learnt ones too if a configured address is not a member's, or after each
    /// has failed.
    pub(super) fn nth(&self, number: u64, failures: u32) -> (String, Channel) {
        let is_member = |node: &Node| self.members.split(',').any(|address| address == node.address);
        let is_current = self.members.is_empty() || self.nodes[..self.configured].iter().all(is_member);
        let count = if is_current && failures < self.configured() { self.configured } else { self.nodes.len() };
        let place = number.checked_rem(count as u64).unwrap_or(0);
        let node = &self.nodes[usize::try_from(place).unwrap_or(0)];
        (node.address.clone(), node.channel.clone())
    }

    /// The preferred node, or the next one after it that is not suspected.
    pub(super) fn pick(&self, now: Instant) -> (String, Channel) {
        let order = (0..self.nodes.len()).map(|step| &self.nodes[(self.preferred + step) % self.nodes.len()]);
        let node = order.clone().find(|node| !node.is_suspected(now)).unwrap_or_else(|| {
            // All are suspected: take the one whose suspicion ends first.
            order.min_by_key(|node| node.suspected_until).expect("there is at least one node")
        });
        (node.address.clone(), node.channel.clone())
    }

    /// Records that a node answered, even if with an error. `leader` is the address of the leader, if the node named
    /// it.
    pub(super) fn record_answer(&mut self, address: &str, leader: Option<&str>, now: Instant) {
        if let Some(index) = self.index(address) {
            self.nodes[index].last_answer = Some(now);
            self.nodes[index].suspected_until = None;
            self.nodes[index].unanswered = 0;
        }
        if let Some(leader) = leader {
            self.prefer(leader, now);
        }
    }

    /// When the node last answered a call. `None` if the next attempt would go to another node, for example because that
    /// is the leader now.
    pub(super) fn last_answer_if_preferred(&self, address: &str) -> Option<Instant> {
        let node = &self.nodes[self.preferred];
        if node.address == address { node.last_answer } else { None }
    }

    /// Records that an attempt got no answer. The node is not suspected if it has answered other calls after `since`: it
    /// is the call that takes long.
    pub(super) fn record_no_answer(&mut self, address: &str, since: Instant, now: Instant) {
        let Some(index) = self.index(address) else { return };
        let is_learnt = index >= self.configured;
        let node = &mut self.nodes[index];
        if node.last_answer.is_some_and(|at| at > since) {
            return;
        }
        let doublings = if is_learnt && node.last_answer.is_none() { node.unanswered.min(MAX_DOUBLINGS) } else { 0 };
        node.unanswered += 1;
        node.suspected_until = Some(now + SUSPICION * (1 << doublings));
        self.move_on(address);
    }

    /// Moves on to the next node if this one is preferred.
    pub(super) fn move_on(&mut self, address: &str) {
        if self.nodes[self.preferred].address == address {
            self.preferred = (self.preferred + 1) % self.nodes.len();
        }
    }

    fn index(&self, address: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.address == address)
    }

    fn prefer(&mut self, address: &str, now: Instant) {
        let index = self.index(address).or_else(|| {
            let node = self.node(address)?;
            if self.nodes.len() < self.configured + MAX_LEARNT {
                self.nodes.push(node);
            } else {
                *self.nodes.last_mut()? = node;
            }
            Some(self.nodes.len() - 1)
        });
        if let Some(index) = index.filter(|index| !self.nodes[*index].is_suspected(now)) {
            self.preferred = index;
        }
    }
}

impl Node {
    fn is_suspected(&self, now: Instant) -> bool {
        self.suspected_until.is_some_and(|until| now < until)
    }
}

/// Makes the gRPC endpoint of a node or participant, with keep-alive so that a lost connection is noticed. Returns
/// `None` if `address` is not `host:port`.
pub fn endpoint(address: &str, connect_timeout: Duration) -> Option<Endpoint> {
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return None;
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let endpoint = endpoint
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        // So a dead connection is dropped after about 4 seconds. Calls try another node before that.
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2));
    Some(endpoint)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_never_answers_is_tried_ever_less_often() {
        let (reachable, unreachable) = ("127.0.0.1:1", "127.0.0.1:2");
        let mut routes = Routes::new(&Options::new([reachable.to_owned()]), 0).expect("the address is well formed");
        let start = Instant::now();
        let mut tried = 0;
        for second in 0..300 {
            let now = start + Duration::from_secs(second);
            routes.record_answer(reachable, Some(unreachable), now);
            if routes.pick(now).0 == unreachable {
                tried += 1;
                routes.record_no_answer(unreachable, now, now);
            }
        }
        assert!((3..=12).contains(&tried), "tried {tried} times in five minutes");
    }
}
