//! The simulated machines of one run. Each can be killed, restarted, paused and cut off at any moment.
//!
//! ```text
//!   client-0 …  ──▶ node-1 node-2 node-3 ──▶ participant-0 participant-1 …
//!                    disk   disk   disk       memory that outlives the process
//!   admin: an operator, and the final checks
//!   network: messages in transit, which outlive their senders
//! ```

mod absences;
mod databases;
mod disk;
mod faulty_service;
mod faulty_stream;
mod links;
mod processes;
mod xa_instance;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    addresses::address_of,
    history::{EventKind, History},
    plan::{Host, Plan},
    shared::Shared,
};

/// The simulated machines.
pub struct World {
    pub shared: Arc<Shared>,
    machines: BTreeMap<Host, NodeHandle>,
    down: Mutex<BTreeSet<Host>>,
    /// Paused processes, and whether they led when they were paused.
    paused: Mutex<BTreeMap<Host, bool>>,
    /// The links of absent hosts that are not reconnected.
    lasting_cuts: Mutex<BTreeSet<(Host, Host)>>,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("shared", &self.shared).field("down", &self.down).finish_non_exhaustive()
    }
}

impl World {
    /// Creates and starts the machines of a plan.
    #[must_use]
    pub fn start(plan: Plan, history: History) -> Self {
        let handle = Handle::current();
        let carrier = handle.create_node().name("carrier").ip("10.0.4.1".parse().expect("an address")).build();
        let shared = Arc::new(Shared::new(plan, history, carrier));
        let mut machines = BTreeMap::new();
        for pace in shared.paces.values() {
            pace.set(shared.plan.sync);
        }
        let nodes = shared.plan.all_nodes().map(Host::Node);
        let clients = (0..shared.plan.clients).map(Host::Client);
        for host in nodes
            .chain((0..shared.plan.participants + shared.plan.databases).map(Host::Participant))
            .chain(clients)
            .chain([Host::Admin])
        {
            let own = Arc::clone(&shared);
            let machine = handle.create_node().name(host.to_string()).ip(address_of(host)).init(move || {
                let shared = Arc::clone(&own);
                async move {
                    match host {
                        Host::Node(_) if shared.restored.get().is_some() => processes::restored_node(shared).await,
                        Host::Node(node) => processes::node(shared, node).await,
                        Host::Participant(number) if shared.databases.contains_key(&number) => {
                            processes::database(shared, number).await
                        }
                        Host::Participant(number) => processes::participant(shared, number).await,
                        Host::Client(client) => processes::client(shared, client).await,
                        Host::Admin => processes::admin(shared).await,
                    }
                }
            });
            machines.insert(host, machine.build());
        }
        Self { shared, machines, down: Mutex::default(), paused: Mutex::default(), lasting_cuts: Mutex::default() }
    }

    pub(crate) fn record_fault(&self, host: Host, text: impl Into<String>) {
        self.shared.history.record(host, EventKind::Fault(text.into()));
    }

    /// All hosts that faults can strike.
    pub fn hosts(&self) -> impl Iterator<Item = Host> + '_ {
        self.machines.keys().copied().filter(|host| *host != Host::Admin && self.takes_part(*host))
    }

    /// A removed node stays down. After the loss of the cluster, so do all clients, and all nodes' machines but the first.
    fn takes_part(&self, host: Host) -> bool {
        let is_lost = self.shared.restored.get().is_some();
        match host {
            Host::Node(node) if is_lost => node == 1 && self.shared.faults_over.load(Relaxed),
            Host::Node(node) => self.shared.nodes().contains(&node),
            Host::Client(_) => !is_lost,
            Host::Participant(_) | Host::Admin => true,
        }
    }

    /// The machine of the operator and of the final checks.
    #[must_use]
    pub fn admin(&self) -> &NodeHandle {
        &self.machines[&Host::Admin]
    }

    /// Whether the process was killed or has exited.
    #[must_use]
    pub fn is_down(&self, host: Host) -> bool {
        self.down.lock().contains(&host) || Handle::current().is_exit(self.machines[&host].id())
    }

    /// Whether the process has exited without being killed.
    #[must_use]
    pub fn has_exited(&self, host: Host) -> bool {
        !self.down.lock().contains(&host) && Handle::current().is_exit(self.machines[&host].id())
    }

    /// Kills a process if it is running. With `power`, its machine also loses what was not synced.
    pub fn kill(&self, host: Host, power: bool) {
        if !self.down.lock().insert(host) {
            return;
        }
        let Shared { history, disks, statuses, registry, random, .. } = &*self.shared;
        let led = self.shared.leader().map(Host::Node) == Some(host);
        history.record(host, EventKind::Killed { power, led, prepared: self.shared.branches_in_doubt() });
        Handle::current().kill(self.machines[&host].id());
        self.shared.timeline.set_serving(host, false);
        if self.paused.lock().remove(&host).is_some() {
            self.shared.timeline.set_paused(host, false);
        }
        match host {
            Host::Node(node) => {
                statuses.lock().remove(&node);
                if power {
                    disks[&node].crash(&mut *random.lock());
                } else {
                    // The files that the dead process has open can no longer be written.
                    drop(disks[&node].mount());
                }
            }
            Host::Client(client) => registry.client_died(client),
            Host::Participant(participant) => {
                if let Some(database) = self.shared.databases.get(&participant) {
                    database.crash();
                }
            }
            Host::Admin => {}
        }
    }

    /// Restarts a process if it is down.
    pub fn restart(&self, host: Host) {
        if !self.is_down(host) || !self.takes_part(host) || self.stays_stopped(host) {
            return;
        }
        if self.down.lock().remove(&host) {
            Handle::current().restart(self.machines[&host].id());
        } else {
            // It had exited by itself.
            Handle::current().kill(self.machines[&host].id());
            Handle::current().restart(self.machines[&host].id());
        }
    }

    pub fn pause(&self, host: Host) {
        let leads = self.shared.leader().map(Host::Node) == Some(host);
        if !self.is_down(host) && !self.paused.lock().contains_key(&host) {
            self.paused.lock().insert(host, leads);
            Handle::current().pause(self.machines[&host].id());
            self.shared.timeline.set_paused(host, true);
        }
    }

    pub fn resume(&self, host: Host) {
        if self.stays_stopped(host) {
            return;
        }
        if let Some(led) = self.paused.lock().remove(&host) {
            let deposed = led && self.shared.leader().map(Host::Node) != Some(host);
            self.shared.history.record(host, EventKind::Resumed { deposed, prepared: self.shared.branches_in_doubt() });
            Handle::current().resume(self.machines[&host].id());
            self.shared.timeline.set_paused(host, false);
        }
    }

    /// Ends all processes. Tasks that still wait for something would keep everything in memory.
    pub async fn end(&self) {
        for machine in self.machines.values() {
            Handle::current().kill(machine.id());
        }
        self.shared.network.close();
        // Killed tasks are dropped when they are scheduled next.
        sleep(Duration::from_millis(1)).await;
    }

    /// Cuts one direction between two hosts.
    pub fn cut(&self, from: Host, to: Host) {
        self.shared.network.cut(from, to);
        self.shared.timeline.set_cut(from, to, true);
    }

    /// Reconnects it.
    pub fn reconnect(&self, from: Host, to: Host) {
        if !self.lasting_cuts.lock().contains(&(from, to)) && self.shared.network.reconnect(from, to) {
            self.shared.timeline.set_cut(from, to, false);
        }
    }
}
