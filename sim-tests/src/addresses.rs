//! The addresses of the simulated machines, and the resource names of participants.

use std::net::IpAddr;

use verdict_protocol::ResourceName;

use crate::plan::Host;

pub(crate) const NODE_PORT: u16 = 7100;
pub(crate) const PARTICIPANT_PORT: u16 = 7200;

/// The resource name of a participant. Nodes log it: a name of another length would change what recorded seeds do.
#[must_use]
pub fn resource_name(participant: usize) -> ResourceName {
    ResourceName::try_from(format!("bank-{participant}").as_str()).expect("a short name")
}

/// The participant with this resource name.
#[must_use]
pub fn participant_of(name: &ResourceName) -> usize {
    name.as_str().trim_start_matches("bank-").parse().unwrap_or(usize::MAX)
}

pub(crate) fn host_of(address: IpAddr) -> Option<Host> {
    let IpAddr::V4(address) = address else { return None };
    let [_, _, kind, number] = address.octets();
    match kind {
        0 => Some(Host::Node(u64::from(number))),
        1 => Some(Host::Participant(usize::from(number) - 1)),
        2 => Some(Host::Client(usize::from(number) - 1)),
        3 => Some(Host::Admin),
        _ => None,
    }
}

pub(crate) fn address_of(host: Host) -> IpAddr {
    let text = match host {
        Host::Node(node) => format!("10.0.0.{node}"),
        Host::Participant(participant) => format!("10.0.1.{}", participant + 1),
        Host::Client(client) => format!("10.0.2.{}", client + 1),
        Host::Admin => "10.0.3.1".to_owned(),
    };
    text.parse().expect("an address")
}

pub(crate) fn node_address(node: u64) -> String {
    format!("{}:{NODE_PORT}", address_of(Host::Node(node)))
}
