//! The participants in the cluster's settings, each with its connection.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use verdict_participant::ResourceManager;
use verdict_protocol::{Endpoint, ResourceKind, ResourceName};

use super::{
    connection::Connection,
    contacts::Contact,
    request_slots::RequestSlots,
    streams::Streams,
    web::{WebParticipant, WebService},
    xa::XaResource,
};
use crate::{
    environment::{Participants, Transport},
    group::Group,
};

/// How often a lost endpoint gets a new connection. Pings would find a dead one too, but gRPC servers forbid frequent ones.
const RECONNECT_EVERY: Duration = Duration::from_secs(2);
/// The limit on open requests unless a lower one is set.
const MOST_REQUESTS: usize = 1 << 24;

/// Calls a participant. Or why this node cannot.
type Manager = Result<Arc<dyn ResourceManager>, String>;

#[derive(Debug)]
pub(crate) struct Directory {
    transport: Arc<dyn Transport>,
    streams: Streams,
    /// The databases that this node has a connection string for.
    databases: Participants,
    group: OnceLock<Weak<Group>>,
    participants: RwLock<BTreeMap<ResourceName, Arc<Participant>>>,
    /// Open requests to all services that need a connection for each.
    max_requests: Mutex<usize>,
}

#[derive(Debug)]
pub(crate) struct Participant {
    address: String,
    pub(super) contact: Contact,
    /// None if its calls share a connection.
    pub(super) slots: Option<Arc<RequestSlots>>,
    /// With the time at which it was made.
    connection: Mutex<(Result<Arc<Connection>, String>, Instant)>,
}

impl Participant {
    pub(crate) fn kind(&self) -> ResourceKind<'_> {
        ResourceKind::parse(&self.address)
    }

    pub(super) fn speaks_json(&self) -> bool {
        matches!(Endpoint::parse(&self.address), Endpoint::Json { .. })
    }
}

impl Directory {
    pub(crate) fn new(transport: Arc<dyn Transport>, streams: Streams, databases: Participants) -> Self {
        Self {
            transport,
            streams,
            databases,
            group: OnceLock::new(),
            participants: RwLock::default(),
            max_requests: Mutex::new(MOST_REQUESTS),
        }
    }

    pub(crate) fn set_max_requests(&self, limit: usize) {
        *self.max_requests.lock() = limit.min(MOST_REQUESTS);
        self.share_requests(&self.participants.read());
    }

    /// The shares are equal, so that a slow service delays no other.
    fn share_requests(&self, participants: &BTreeMap<ResourceName, Arc<Participant>>) {
        let all: Vec<_> = participants.values().filter_map(|participant| participant.slots.as_ref()).collect();
        let limit = *self.max_requests.lock();
        all.iter().for_each(|slots| slots.resize((limit / all.len()).max(1)));
    }

    /// Call it before the first update.
    pub(crate) fn set_group(&self, group: &Arc<Group>) {
        self.group.get_or_init(|| Arc::downgrade(group));
    }

    pub(crate) fn web_service(&self, name: &ResourceName) -> Option<Arc<dyn WebService>> {
        self.transport.web_service(name)
    }

    /// Uses these participants from now on. Those that had the same address before keep their connection.
    pub(crate) fn update(&self, resources: &BTreeMap<ResourceName, String>) {
        let by_stream = resources
            .iter()
            .filter(|(_, address)| ResourceKind::parse(address).uses_streams())
            .map(|(name, _)| name.clone());
        self.streams.declare(by_stream.collect());
        let mut participants = self.participants.write();
        participants.retain(|name, participant| resources.get(name) == Some(&participant.address));
        for (name, address) in resources {
            participants.entry(name.clone()).or_insert_with(|| {
                let contact = Contact::new(name.clone());
                let connection = Mutex::new((self.connect(name, address).map(Connection::new), Instant::now()));
                let uses_http1 = ResourceKind::parse(address).calls_web_service()
                    || matches!(Endpoint::parse(address), Endpoint::Json { .. });
                let slots = uses_http1.then(|| Arc::new(RequestSlots::new()));
                Arc::new(Participant { address: address.clone(), contact, slots, connection })
            });
        }
        self.share_requests(&participants);
    }

    pub(crate) fn manager(&self, participant: &Participant) -> Manager {
        self.connection(participant).map(|connection| Arc::clone(&connection.manager))
    }

    /// The connection for the next message. Open messages keep theirs.
    pub(super) fn connection(&self, participant: &Participant) -> Result<Arc<Connection>, String> {
        let is_silent = participant.kind().has_endpoint() && participant.contact.is_silent();
        let (connection, since) = &mut *participant.connection.lock();
        if is_silent && since.elapsed() >= RECONNECT_EVERY {
            *connection = self.connect(&participant.contact.resource, &participant.address).map(Connection::new);
            *since = Instant::now();
        }
        connection.clone()
    }

    /// Fails for a participant that should have a stream and has none.
    pub(super) fn check_attached(&self, participant: &Participant) -> Result<(), String> {
        if participant.kind().uses_streams() {
            self.streams.check_attached(&participant.contact.resource)
        } else {
            Ok(())
        }
    }

    fn connect(&self, name: &ResourceName, address: &str) -> Manager {
        match ResourceKind::parse(address) {
            ResourceKind::Stream => Ok(self.transport.stream(name, self.streams.participant(name.clone()))),
            ResourceKind::Xa { .. } => {
                let group = self.group.get().cloned().unwrap_or_default();
                let instances = self.streams.participant(name.clone());
                Ok(self.transport.stream(name, Arc::new(XaResource { instances, group })))
            }
            ResourceKind::Database { .. } => self.databases.get(name).cloned().ok_or_else(|| {
                format!("{name} is a database, and this node has no connection string for it: add it to [databases]")
            }),
            ResourceKind::Web => {
                let service = self.transport.web_service(name).ok_or("this node cannot call web services")?;
                let group = self.group.get().cloned().unwrap_or_default();
                Ok(self.transport.stream(name, Arc::new(WebParticipant { service, group })))
            }
            ResourceKind::Signal | ResourceKind::Timer => Err(format!("{name} is a {address}, and cannot be called")),
            ResourceKind::Endpoint => {
                let one = BTreeMap::from([(name.clone(), address.to_owned())]);
                let connected = self.transport.participants(&one)?.remove(name);
                connected.ok_or_else(|| format!("{name}: {address:?} is no endpoint"))
            }
        }
    }

    pub(crate) fn get(&self, resource: &ResourceName) -> Option<Arc<Participant>> {
        self.participants.read().get(resource).cloned()
    }

    pub(crate) fn all(&self) -> Vec<(ResourceName, Arc<Participant>)> {
        let participants = self.participants.read();
        participants.iter().map(|(name, participant)| (name.clone(), Arc::clone(participant))).collect()
    }
}
