//! Makes a smaller scenario of a seed: options that leave something out of its plan.
//!
//! They are applied after the plan has been drawn. Each kind of fault has its own random stream, so what is left
//! strikes at the same times as before, as far as the smaller scenario allows.

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use clap::Args;

use crate::plan::{Fault, MessageFaults, ParticipantFaults, Plan};

#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Leave out these kinds of faults
    #[arg(long, value_name = "FAULT,…", value_delimiter = ',', value_parser = fault)]
    pub without: Vec<Fault>,
    /// Limit how long faults strike and clients work, in simulated milliseconds
    #[arg(long, value_name = "MS")]
    pub length_ms: Option<u64>,
    /// Limit the number of nodes
    #[arg(long, value_name = "N", value_parser = at_least_three)]
    pub nodes: Option<u64>,
    /// Limit the number of participants
    #[arg(long, value_name = "N", value_parser = at_least_two)]
    pub participants: Option<usize>,
    /// Limit the number of XA databases
    #[arg(long, value_name = "N")]
    pub databases: Option<usize>,
    /// Limit the number of clients
    #[arg(long, value_name = "N", value_parser = at_least_one)]
    pub clients: Option<usize>,
    /// Limit the number of concurrent transactions per client
    #[arg(long, value_name = "N", value_parser = at_least_one)]
    pub workers: Option<usize>,
    /// Limit the number of transactions of all clients
    #[arg(long, value_name = "N")]
    pub transactions: Option<u64>,
    /// Let no node or participant stay away
    #[arg(long)]
    pub no_outage: bool,
    /// Give every participant an endpoint, instead of a stream to the cluster
    #[arg(long)]
    pub no_streams: bool,
    /// Neither lose, delay nor duplicate messages, except on links that a fault has cut
    #[arg(long)]
    pub reliable_network: bool,
    /// Let no participant refuse without a reason, stall or die when it votes
    #[arg(long)]
    pub reliable_participants: bool,
    /// Set every clock right until a fault changes it
    #[arg(long)]
    pub exact_clocks: bool,
}

fn fault(name: &str) -> Result<Fault, String> {
    Fault::ALL.into_iter().find(|fault| fault.to_string() == name).ok_or_else(|| {
        let names: Vec<String> = Fault::ALL.iter().map(Fault::to_string).collect();
        format!("unknown fault {name:?}, expected one of: {}", names.join(", "))
    })
}

fn at_least_one(text: &str) -> Result<usize, String> {
    at_least(1, text)
}

fn at_least_two(text: &str) -> Result<usize, String> {
    at_least(2, text)
}

fn at_least_three(text: &str) -> Result<u64, String> {
    at_least(3, text)
}

fn at_least<T: FromStr<Err: fmt::Display> + PartialOrd + fmt::Display>(least: T, text: &str) -> Result<T, String> {
    match text.parse() {
        Ok(number) if number >= least => Ok(number),
        Ok(number) => Err(format!("{number} is too low, expected at least {least}")),
        Err(error) => Err(format!("{text:?} is not a number: {error}")),
    }
}

impl Overrides {
    /// Applies the limits to a plan. A limit above what the plan has changes nothing.
    #[must_use]
    pub fn apply(&self, mut plan: Plan) -> Plan {
        for fault in &self.without {
            plan.faults.remove(fault);
        }
        if let Some(length) = self.length_ms {
            plan.length = plan.length.min(Duration::from_millis(length));
        }
        plan.nodes = plan.nodes.min(self.nodes.unwrap_or(u64::MAX));
        plan.skewed_node = plan.skewed_node.min(plan.nodes);
        plan.participants = plan.participants.min(self.participants.unwrap_or(usize::MAX));
        plan.databases = plan.databases.min(self.databases.unwrap_or(usize::MAX));
        plan.clients = plan.clients.min(self.clients.unwrap_or(usize::MAX));
        plan.workers = plan.workers.min(self.workers.unwrap_or(usize::MAX));
        plan.transactions = plan.transactions.min(self.transactions.unwrap_or(u64::MAX));
        if self.no_outage {
            plan.outage = None;
        }
        if self.no_streams {
            plan.streams.clear();
        }
        if self.reliable_network {
            plan.message_faults = MessageFaults::default();
        }
        if self.reliable_participants {
            plan.participant_faults = ParticipantFaults::default();
        }
        if self.exact_clocks {
            plan.skews.clear();
        }
        plan
    }

    /// Also leaves out these kinds of faults.
    #[must_use]
    pub fn also_without(&self, faults: &[Fault]) -> Self {
        let without: BTreeSet<Fault> = self.without.iter().chain(faults).copied().collect();
        Self { without: without.into_iter().collect(), ..self.clone() }
    }
}

/// The options as the command line takes them, each with a space before it.
impl fmt::Display for Overrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { without, length_ms, nodes, participants, databases, clients, workers, transactions, .. } = self;
        if !without.is_empty() {
            let names: Vec<String> = without.iter().map(Fault::to_string).collect();
            write!(f, " --without {}", names.join(","))?;
        }
        let numbers = [
            ("length-ms", *length_ms),
            ("nodes", *nodes),
            ("participants", participants.map(|participants| participants as u64)),
            ("databases", databases.map(|databases| databases as u64)),
            ("clients", clients.map(|clients| clients as u64)),
            ("workers", workers.map(|workers| workers as u64)),
            ("transactions", *transactions),
        ];
        for (name, value) in numbers {
            if let Some(value) = value {
                write!(f, " --{name} {value}")?;
            }
        }
        let flags = [
            ("no-outage", self.no_outage),
            ("no-streams", self.no_streams),
            ("reliable-network", self.reliable_network),
            ("reliable-participants", self.reliable_participants),
            ("exact-clocks", self.exact_clocks),
        ];
        for (name, set) in flags {
            if set {
                write!(f, " --{name}")?;
            }
        }
        Ok(())
    }
}
