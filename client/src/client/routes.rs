//! Selects the node for each attempt.
//!
//! There is one connection for each node, opened on first use and shared by all calls. The leader is preferred once it
//! is known. A node that leaves an attempt unanswered is suspected until it answers a probe or a call: it is tried last,
//! and is not preferred even if another node names it as the leader.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::{
    options::{Options, OptionsError},
    probe::{Health, Probe},
};
use crate::{CheckedChannel, Connector, Server, check_replies};

/// How often a suspected node is probed. An election takes about as long, so the other nodes know the new leader by then.
const SUSPICION: Duration = Duration::from_secs(1);

/// How many addresses are kept in addition to the configured ones. Only nodes that were added later are not configured.
const MAX_LEARNT: usize = 16;

#[derive(Debug)]
struct Node {
    address: String,
    channel: CheckedChannel,
    suspected_at: Option<Instant>,
    last_answer: Option<Instant>,
    /// When it is probed next, if it is suspected.
    probe_at: Instant,
    probe: Option<Probe>,
    /// Its probe has failed, and no node has answered since. The cluster may be merely slow, and more probes would keep it so.
    is_spared: bool,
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
    /// Whether a token is safe, or allowed, on the way to any machine.
    may_send_token_anywhere: bool,
    /// Calls have a token that must not leave this machine, so no other address is learnt.
    stays_on_this_machine: bool,
}

impl Routes {
    /// `start` is a random number. It spreads clients over the nodes until they know the leader.
    pub(super) fn new(options: &Options, start: u64) -> Result<Self, OptionsError> {
        let connect_timeout = options.connect_timeout;
        let connector = options.connector.clone();
        let mut routes = Self {
            nodes: Vec::new(),
            configured: 0,
            members: String::new(),
            preferred: 0,
            connect_timeout,
            may_send_token_anywhere: options.insecure || connector.is_private(),
            stays_on_this_machine: false,
            connector,
        };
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

    /// Call it before a token is sent.
    pub(super) fn protect_token(&mut self) -> Result<(), OptionsError> {
        if self.may_send_token_anywhere {
            return Ok(());
        }
        if let Some(remote) = self.nodes[..self.configured].iter().find(|node| !is_on_this_machine(&node.address)) {
            return Err(OptionsError::PlainToken { address: remote.address.clone() });
        }
        self.stays_on_this_machine = true;
        let preferred = self.nodes[self.preferred].address.clone();
        self.nodes.retain(|node| is_on_this_machine(&node.address));
        self.preferred = self.index(&preferred).unwrap_or(0);
        Ok(())
    }

    fn node(&self, address: &str) -> Option<Node> {
        let address = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/').to_owned();
        if self.stays_on_this_machine && !is_on_this_machine(&address) {
            return None;
        }
        let channel = self.connector.connect(&endpoint(&address, self.connect_timeout)?, Server::AnyNode);
        let channel = check_replies(channel);
        Some(Node {
            address,
            channel,
            suspected_at: None,
            last_answer: None,
            probe_at: Instant::now(),
            probe: None,
            is_spared: false,
        })
    }

    /// A connection that no other call uses.
    pub(super) fn dial(&self, address: &str) -> Option<CheckedChannel> {
        self.node(address).map(|node| node.channel)
    }

    /// A configured address that is no member's own may be a balancer's. Without `members`, the latest reply's count.
    pub(super) fn may_be_balancer(&self, address: &str, members: Option<&str>) -> bool {
        let members = members.unwrap_or(&self.members);
        let is_configured = self.index(address).is_some_and(|index| index < self.configured);
        is_configured && !members.is_empty() && members.split(',').all(|member| member != address)
    }

    pub(super) fn knows_members(&self) -> bool {
        !self.members.is_empty()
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
    pub(super) fn nth(&self, number: u64, failures: u32) -> (String, CheckedChannel) {
        let is_member = |node: &Node| self.members.split(',').any(|address| address == node.address);
        let is_current = self.members.is_empty() || self.nodes[..self.configured].iter().all(is_member);
        let count = if is_current && failures < self.configured() { self.configured } else { self.nodes.len() };
        let place = number.checked_rem(count as u64).unwrap_or(0);
        let node = &self.nodes[usize::try_from(place).unwrap_or(0)];
        (node.address.clone(), node.channel.clone())
    }

    /// The node for the next attempt.
    pub(super) fn pick(&self) -> (String, CheckedChannel) {
        let node = &self.nodes[self.picked()];
        (node.address.clone(), node.channel.clone())
    }

    /// The preferred node, or the next one after it that is not suspected. If all are, the one that has failed first.
    fn picked(&self) -> usize {
        let order = (0..self.nodes.len()).map(|step| (self.preferred + step) % self.nodes.len());
        order.min_by_key(|index| self.nodes[*index].suspected_at).expect("there is at least one node")
    }

    /// Records that a node answered, even if with an error. `leader` is the address of the leader, if the node named
    /// it.
    pub(super) fn record_answer(&mut self, address: &str, leader: Option<&str>, now: Instant) {
        if let Some(index) = self.index(address) {
            self.nodes[index].last_answer = Some(now);
            self.nodes[index].suspected_at = None;
        }
        self.spare_none();
        if let Some(leader) = leader {
            self.prefer(leader);
        }
    }

    /// When the node last answered a call. `None` if the next attempt would go to another node, for example because that
    /// is the leader now.
    pub(super) fn last_answer_if_preferred(&self, address: &str) -> Option<Instant> {
        let node = &self.nodes[self.picked()];
        if node.address == address { node.last_answer } else { None }
    }

    /// Records that an attempt got no answer. The node is not suspected if it has answered other calls after `since`: it
    /// is the call that takes long.
    pub(super) fn record_no_answer(&mut self, address: &str, since: Instant, now: Instant) {
        let Some(index) = self.index(address) else { return };
        if self.nodes[index].last_answer.is_none_or(|at| at <= since) {
            self.move_on(address);
            let node = &mut self.nodes[index];
            (node.suspected_at, node.probe_at) = (Some(now), now + SUSPICION);
        }
    }

    /// If the node is suspected, it is probed with the next attempt.
    pub(super) fn probe_next(&mut self, address: &str, now: Instant) {
        if let Some(index) = self.index(address) {
            (self.nodes[index].probe_at, self.nodes[index].is_spared) = (now, false);
        }
    }

    /// The suspected nodes that are to be probed now.
    pub(super) fn take_due_suspects(&mut self, now: Instant) -> Vec<(String, CheckedChannel)> {
        let due = self.nodes.iter_mut().filter(|node| node.is_suspected() && !node.is_spared && node.probe_at <= now);
        due.map(|node| {
            node.probe_at = now + SUSPICION;
            (node.address.clone(), node.channel.clone())
        })
        .collect()
    }

    pub(super) fn latest_probe(&mut self, address: &str) -> Option<&mut Option<Probe>> {
        self.index(address).map(|index| &mut self.nodes[index].probe)
    }

    /// Returns the node's health: it is not silent if it has answered a call meanwhile.
    pub(super) fn record_probe(&mut self, address: &str, health: Health, sent_at: Instant) -> Health {
        let Some(node) = self.index(address).map(|index| &mut self.nodes[index]) else { return health };
        if health == Health::Serving {
            node.suspected_at = None;
        }
        if health == Health::Silent && node.last_answer <= Some(sent_at) {
            node.is_spared = true;
            return health;
        }
        self.spare_none();
        if health == Health::Silent { Health::Serving } else { health }
    }

    fn spare_none(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.is_spared = false);
    }

    /// Gives `channels` one further connection to each node, and no others.
    pub(super) fn connect_to_all(&self, channels: &mut BTreeMap<String, CheckedChannel>) {
        channels.retain(|address, _| self.index(address).is_some());
        for Node { address, .. } in &self.nodes {
            if !channels.contains_key(address) {
                channels.extend(self.node(address).map(|node| (node.address, node.channel)));
            }
        }
    }

    /// Moves on to the next node if the next attempt would go to this one.
    pub(super) fn move_on(&mut self, address: &str) {
        let picked = self.picked();
        if self.nodes[picked].address == address {
            self.preferred = (picked + 1) % self.nodes.len();
        }
    }

    fn index(&self, address: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.address == address)
    }

    fn prefer(&mut self, address: &str) {
        let index = self.index(address).or_else(|| {
            let node = self.node(address)?;
            if self.nodes.len() < self.configured + MAX_LEARNT {
                self.nodes.push(node);
            } else {
                *self.nodes.last_mut()? = node;
            }
            Some(self.nodes.len() - 1)
        });
        if let Some(index) = index.filter(|index| !self.nodes[*index].is_suspected()) {
            self.preferred = index;
        }
    }
}

fn is_on_this_machine(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl Node {
    fn is_suspected(&self) -> bool {
        self.suspected_at.is_some()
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
    async fn nodes_that_cannot_serve_are_tried_in_turn_beside_a_suspected_one() {
        let nodes = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];
        let mut routes = Routes::new(&Options::new(nodes), 0).expect("the addresses are well formed");
        routes.record_no_answer(nodes[0], Instant::now(), Instant::now());
        for expected in [1, 2, 1, 2] {
            assert_eq!(routes.pick().0, nodes[expected]);
            routes.move_on(nodes[expected]);
        }
    }

    #[tokio::test]
    async fn suspects_are_not_probed_again_until_a_node_answers() {
        let nodes = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"];
        let mut routes = Routes::new(&Options::new(nodes), 0).expect("the addresses are well formed");
        let (start, later) = (Instant::now(), Instant::now() + 10 * SUSPICION);
        for node in nodes {
            routes.record_no_answer(node, start, start);
            routes.record_probe(node, Health::Silent, start);
        }
        assert_eq!(routes.take_due_suspects(later).len(), 0);
        routes.record_answer(nodes[0], None, later);
        assert_eq!(routes.take_due_suspects(later).len(), 2);
    }

    #[tokio::test]
    async fn a_leader_that_has_not_answered_gets_only_probes_until_one_succeeds() {
        let (follower, leader) = ("127.0.0.1:1", "127.0.0.1:2");
        let mut routes = Routes::new(&Options::new([follower, leader]), 0).expect("the addresses are well formed");
        let start = Instant::now();
        routes.record_no_answer(leader, start, start);
        for second in 1..300 {
            let now = start + Duration::from_secs(second);
            routes.record_answer(follower, Some(leader), now);
            assert_eq!(routes.pick().0, follower);
            assert_eq!((routes.take_due_suspects(now).len(), routes.take_due_suspects(now).len()), (1, 0));
            routes.record_probe(leader, Health::Silent, now);
        }
        routes.record_probe(leader, Health::Serving, start);
        routes.record_answer(follower, Some(leader), start);
        assert_eq!(routes.pick().0, leader);
    }

    #[test]
    fn a_token_without_tls_goes_to_no_other_machine_unless_that_is_allowed() {
        use crate::Verdict;

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("it needs no resources");
        let _context = runtime.enter();
        let remote = || Options::new(["127.0.0.1:1", "node.invalid:1"]);
        let token = || Some("vdt_anna_1".to_owned());
        let is_refused =
            |result| matches!(result, Err(OptionsError::PlainToken { address }) if address == "node.invalid:1");
        assert!(is_refused(Verdict::new(Options { token: token(), ..remote() })));
        assert!(is_refused(Verdict::new(remote()).and_then(|verdict| verdict.with_token("vdt_anna_1"))));
        assert!(Verdict::new(Options { token: token(), insecure: true, ..remote() }).is_ok());

        let mut routes = Routes::new(&Options::new(["localhost:1", "[::1]:1"]), 0).expect("they are valid");
        routes.set_members("early.invalid:1,127.0.0.2:1");
        routes.prefer("early.invalid:1");
        routes.protect_token().expect("all are on this machine");
        routes.set_members("late.invalid:1,127.0.0.2:1");
        routes.prefer("leader.invalid:1");
        let addresses: Vec<_> = routes.nodes.iter().map(|node| node.address.as_str()).collect();
        assert_eq!(addresses, ["localhost:1", "[::1]:1", "127.0.0.2:1"]);
    }
}
