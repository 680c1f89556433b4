//! The kinds of resources, and the only parser of their addresses.
//!
//! The settings store an address as text. Code that depends on the kind matches on [`ResourceKind`] without a wildcard
//! arm, or calls a method here that does. So the compiler names every place that a new kind affects.

use crate::{ResourceName, Settings};

/// What a resource is, according to its address in the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceKind<'a> {
    /// A participant that the leader connects to. Any address that names no other kind is read as an [`Endpoint`].
    Endpoint,
    /// `stream`: a participant that connects to the cluster.
    Stream,
    /// `xa` or `xa:CLIENT,CLIENT`: a stream whose prepared branches the leader lists and settles, as for a database.
    Xa { clients: &'a str },
    /// `database`, or `database:IDENTITY` once an operator has confirmed its identity. Each node has the connection
    /// string in its own configuration.
    Database { identity: Option<&'a str> },
    /// `web`: an HTTP service that supports idempotency keys.
    Web,
    /// `signal`: its step is done when somebody approves it.
    Signal,
    /// `timer`: its step is done after the time in its payload.
    Timer,
}

impl<'a> ResourceKind<'a> {
    /// A database without a confirmed identity.
    pub const DATABASE: Self = Self::Database { identity: None };

    #[must_use]
    pub fn parse(address: &'a str) -> Self {
        match address.split_once(':').map_or((address, None), |(name, detail)| (name, Some(detail))) {
            ("stream", None) => Self::Stream,
            ("xa", clients) => Self::Xa { clients: clients.unwrap_or_default() },
            ("database", identity) if identity.is_none_or(|it| it.contains('/')) => Self::Database { identity },
            ("web", None) => Self::Web,
            ("signal", None) => Self::Signal,
            ("timer", None) => Self::Timer,
            _ => Self::Endpoint,
        }
    }

    /// None if the settings have no such resource.
    #[must_use]
    pub fn of(resource: &ResourceName, settings: &'a Settings) -> Option<Self> {
        settings.resources.get(resource).map(|address| Self::parse(address))
    }

    /// The inverse of [`name`](Self::name).
    #[must_use]
    pub fn from_name(name: &'a str) -> Option<Self> {
        Some(Self::parse(name)).filter(|kind| kind.name() == name)
    }

    /// The name in messages and headers. Except for an endpoint, it is also the shortest address of the kind.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Endpoint => "endpoint",
            Self::Stream => "stream",
            Self::Xa { .. } => "xa",
            Self::Database { .. } => "database",
            Self::Web => "web",
            Self::Signal => "signal",
            Self::Timer => "timer",
        }
    }

    /// Whether it has no participant, so that the leader carries out its steps itself. Only sagas can use it.
    #[must_use]
    pub fn is_built_in(self) -> bool {
        match self {
            Self::Web | Self::Signal | Self::Timer => true,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Database { .. } => false,
        }
    }

    /// Whether unsettled branches keep their meaning. A participant may move between an endpoint and a stream.
    #[must_use]
    pub fn can_replace(self, former: Self) -> bool {
        self == former || !(self.is_built_in() || former.is_built_in())
    }

    /// Whether its steps only wait, and call nothing.
    #[must_use]
    pub fn only_waits(self) -> bool {
        match self {
            Self::Signal | Self::Timer => true,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Database { .. } | Self::Web => false,
        }
    }

    /// Whether a caller may approve or reject its steps.
    #[must_use]
    pub fn takes_signals(self) -> bool {
        match self {
            Self::Signal => true,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Database { .. } | Self::Web | Self::Timer => false,
        }
    }

    /// Whether its steps are requests to a web service.
    #[must_use]
    pub fn calls_web_service(self) -> bool {
        match self {
            Self::Web => true,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Database { .. } | Self::Signal | Self::Timer => {
                false
            }
        }
    }

    /// Whether it is a service that may keep its records in a branch table.
    #[must_use]
    pub fn may_have_table(self) -> bool {
        match self {
            Self::Endpoint | Self::Stream => true,
            Self::Xa { .. } | Self::Database { .. } | Self::Web | Self::Signal | Self::Timer => false,
        }
    }

    /// Whether the nodes connect to its address.
    #[must_use]
    pub fn has_endpoint(self) -> bool {
        match self {
            Self::Endpoint => true,
            Self::Stream | Self::Xa { .. } | Self::Database { .. } | Self::Web | Self::Signal | Self::Timer => false,
        }
    }

    /// Whether its participants connect to the cluster.
    #[must_use]
    pub fn uses_streams(self) -> bool {
        match self {
            Self::Stream | Self::Xa { .. } => true,
            Self::Endpoint | Self::Database { .. } | Self::Web | Self::Signal | Self::Timer => false,
        }
    }

    /// Whether the nodes have agents for it.
    #[must_use]
    pub fn is_database(self) -> bool {
        match self {
            Self::Database { .. } => true,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Web | Self::Signal | Self::Timer => false,
        }
    }

    /// The identity of a database, if an operator has confirmed one.
    #[must_use]
    pub fn confirmed_identity(self) -> Option<&'a str> {
        match self {
            Self::Database { identity } => identity,
            Self::Endpoint | Self::Stream | Self::Xa { .. } | Self::Web | Self::Signal | Self::Timer => None,
        }
    }

    /// The clients that may serve an `xa` resource. None for other kinds.
    #[must_use]
    pub fn xa_clients(self) -> Option<impl Iterator<Item = &'a str>> {
        match self {
            Self::Xa { clients } => Some(clients.split(',').map(str::trim).filter(|name| !name.is_empty())),
            Self::Endpoint | Self::Stream | Self::Database { .. } | Self::Web | Self::Signal | Self::Timer => None,
        }
    }
}

/// The address of a [`ResourceKind::Endpoint`], split after its scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint<'a> {
    /// `http://host:port` or `https://host:port`.
    Grpc { tls: bool, rest: &'a str },
    /// `SCHEME+json://host:port/path`.
    Json { scheme: &'a str, rest: &'a str },
    /// Text without a known scheme. A configuration and the settings refuse it. In a node's options it means gRPC.
    Bare(&'a str),
}

impl<'a> Endpoint<'a> {
    #[must_use]
    pub fn parse(address: &'a str) -> Self {
        if let Some((scheme, rest)) = address.split_once("+json://") {
            return Self::Json { scheme, rest };
        }
        match address.split_once("://") {
            Some(("http", rest)) => Self::Grpc { tls: false, rest },
            Some(("https", rest)) => Self::Grpc { tls: true, rest },
            _ => Self::Bare(address),
        }
    }

    /// The text in the place of `host:port`, unchecked. None if the scheme is not supported.
    #[must_use]
    pub fn authority(self) -> Option<&'a str> {
        match self {
            Self::Grpc { rest, .. } => Some(rest.trim_end_matches('/')),
            Self::Json { scheme: "http" | "https", rest } => rest.split('/').next(),
            Self::Json { .. } | Self::Bare(_) => None,
        }
    }

    #[must_use]
    pub fn uses_tls(self) -> bool {
        match self {
            Self::Grpc { tls, .. } => tls,
            Self::Json { scheme, .. } => scheme == "https",
            Self::Bare(_) => false,
        }
    }
}
