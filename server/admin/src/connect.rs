//! Connects to a cluster.

use std::{sync::Arc, time::Duration};

use thiserror::Error;
use verdict_client::{CallError, Clock, Connector, Options, OptionsError, Verdict, Xid, tls::TlsError};
use verdict_engine::address::{is_loopback, parse_address};
use verdict_protocol::IdError;
use verdict_support::output::OutputError;

use crate::views::states::PIVOT_IS_DECIDING;

/// How long a single node may take to reply before it counts as down.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Error)]
pub enum ClientError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("TLS needs three files: --ca, --cert and --key, or VERDICT_CA, VERDICT_CERT and VERDICT_KEY")]
    TlsFiles,
    #[error(
        "with a token, the name in the certificates of the nodes is needed too: --server-name nodes.CLUSTER, or \
         VERDICT_SERVER_NAME"
    )]
    ServerName,
    #[error("a token is sent to other machines only with TLS: add --ca, or VERDICT_CA")]
    PlainToken,
    #[error("{0}")]
    Settings(String),
    #[error("the change is not complete: {0}. Repeat the command to continue, or remove a new node to give it up")]
    Incomplete(String),
    #[error("{text}. `verdict tx watch {0}` waits for the outcome", text = PIVOT_IS_DECIDING)]
    PivotIsDeciding(Xid),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Xid(#[from] IdError),
    #[error("cannot write the output")]
    Output(#[from] std::io::Error),
}

impl From<OutputError> for ClientError {
    fn from(error: OutputError) -> Self {
        Self::Output(error.0)
    }
}

/// A cluster, and the credentials to call it with.
#[derive(Clone, Debug)]
pub struct Target {
    pub nodes: Vec<String>,
    /// None without TLS.
    pub connector: Option<Connector>,
    pub token: Option<String>,
    pub timeout: Duration,
}

impl Target {
    pub fn connect(&self) -> Result<Verdict, ClientError> {
        self.client(&self.nodes, |options| options)
    }

    /// The same cluster, through this address.
    #[must_use]
    pub fn at(&self, address: &str) -> Self {
        Self { nodes: vec![address.to_owned()], ..self.clone() }
    }

    /// A node's client, whose xids have the time of this clock. A node without TLS has other machines in its configuration
    /// only with `insecure`, so its visitors' tokens may go there.
    pub fn connect_with_clock(&self, clock: Arc<dyn Clock>) -> Result<Verdict, ClientError> {
        self.client(&self.nodes, |options| Options { clock, insecure: true, ..options })
    }

    /// A client for calls during which the leader waits for others: each of two attempts may take the whole timeout.
    pub fn connect_patiently(&self) -> Result<Verdict, ClientError> {
        let deadline = self.timeout.saturating_mul(2);
        self.client(&self.nodes, |options| Options { deadline, attempt_timeout: self.timeout, ..options })
    }

    /// A client that calls this node only.
    pub fn connect_to(&self, node: &str) -> Result<Verdict, ClientError> {
        let timeout = self.timeout.min(REPLY_TIMEOUT);
        self.client(&[node.to_owned()], |options| Options { deadline: timeout, attempt_timeout: timeout, ..options })
    }

    fn client(&self, nodes: &[String], adjust: impl FnOnce(Options) -> Options) -> Result<Verdict, ClientError> {
        if self.connector.is_none() && self.token.is_some() && !nodes.iter().all(|node| is_on_this_machine(node)) {
            return Err(ClientError::PlainToken);
        }
        let connector = self.connector.clone().unwrap_or_default();
        let token = self.token.clone();
        // Callers of the HTTP API send no holds.
        Ok(Verdict::new(adjust(Options { deadline: self.timeout, connector, token, ..Options::new(nodes) }))?
            .without_holds())
    }
}

fn is_on_this_machine(node: &str) -> bool {
    parse_address(node.trim_start_matches("http://")).is_ok_and(is_loopback)
}
