//! The error of any command, and its exit code.

use serde::Serialize;
use thiserror::Error;
use verdict_admin::connect::ClientError;
use verdict_client::{CallError, with_causes};
#[cfg(feature = "demo")]
use verdict_demo::{DemoError, services::ParticipantError};
use verdict_node::serve::ServeError;
use verdict_relay::OutboxError;
use verdict_support::escape::{one_line, printable};

use crate::{backup::BackupFailure, certificates::CertificateError, point::PointError, resource::ResourceError};

#[derive(Debug, Error)]
pub(crate) enum Failure {
    #[error("cannot start the async runtime")]
    Runtime(#[source] std::io::Error),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Backup(#[from] BackupFailure),
    #[error(transparent)]
    Point(#[from] PointError),
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error(transparent)]
    Resource(#[from] ResourceError),
    #[error(transparent)]
    Outbox(#[from] OutboxError),
    #[cfg(feature = "demo")]
    #[error(transparent)]
    Participant(#[from] ParticipantError),
    #[cfg(feature = "demo")]
    #[error(transparent)]
    Demo(#[from] DemoError),
}

/// An error as JSON, for a command with `-o json`.
#[derive(Debug, Serialize)]
pub(crate) struct FailureView {
    /// As in the HTTP API, such as `CLOSED`; null if the cluster has not refused anything.
    code: Option<String>,
    detail: String,
    exit_code: u8,
}

impl Failure {
    pub(crate) fn view(&self) -> FailureView {
        let code = match self.client_error() {
            Some(ClientError::Call(CallError::Refused { code, .. })) => Some(code.to_string()),
            Some(ClientError::Call(CallError::Unknown { .. }) | ClientError::PivotIsDeciding(_)) => {
                Some("UNKNOWN".to_owned())
            }
            _ => None,
        };
        FailureView { code, detail: with_causes(self), exit_code: self.exit_code() }
    }

    /// For a terminal. An error in a local file shows its place on further lines. The cluster may quote other users.
    pub(crate) fn text(&self) -> String {
        let text = with_causes(self);
        if matches!(self.client_error(), Some(ClientError::Call(_))) {
            one_line(&text)
        } else {
            printable(&text.replace("\r\n", "\n"))
        }
    }

    fn client_error(&self) -> Option<&ClientError> {
        match self {
            Self::Client(error)
            | Self::Backup(BackupFailure::Client(error))
            | Self::Point(PointError::Client(error))
            | Self::Resource(ResourceError::Client(error)) => Some(error),
            _ => None,
        }
    }

    /// What to try, if the error itself does not tell.
    pub(crate) fn hint(&self, has_certificate: bool) -> Option<&'static str> {
        let Some(ClientError::Call(CallError::Unknown { last, .. })) = self.client_error() else { return None };
        // A node with TLS closes a plain connection with a message that is no HTTP/2. Calls that wait for it are canceled.
        let last = with_causes(&**last);
        let was_closed = ["http2 error", "operation was canceled"].iter().any(|text| last.contains(text));
        if has_certificate {
            // In TLS 1.3 a node refuses a certificate after the client's handshake has ended, so its alert is often lost.
            let signs = ["fatal alert", "broken pipe", "connection reset", "connection closed"];
            return (was_closed || signs.iter().any(|text| last.to_lowercase().contains(text))).then_some(
                "The node closed the connection, so it may not accept your certificate. The authority that signed it must be \
                 in the nodes' ca.pem, and its name must not be blocked. `verdict certs create` makes one with the cluster's \
                 authority. The node logs the cause of a failed TLS handshake.",
            );
        }
        was_closed.then_some(
            "The nodes may use TLS: add --ca, --cert and --key, or the variables in admin.env. If you use a context, \
             give them to `verdict context add`.",
        )
    }

    /// `verdict --help` lists the exit codes.
    pub(crate) fn exit_code(&self) -> u8 {
        match self.client_error() {
            Some(
                ClientError::Options(_)
                | ClientError::Xid(_)
                | ClientError::Tls(_)
                | ClientError::TlsFiles
                | ClientError::ServerName
                | ClientError::PlainToken
                | ClientError::Settings(_),
            ) => {
                return 2;
            }
            Some(
                ClientError::Call(CallError::Unknown { .. })
                | ClientError::Incomplete(_)
                | ClientError::PivotIsDeciding(_),
            ) => return 3,
            Some(ClientError::Call(CallError::Refused { .. }) | ClientError::Output(_)) | None => {}
        }
        match self {
            Self::Serve(ServeError::Config(_) | ServeError::Logging(_))
            | Self::Resource(ResourceError::Config(_) | ResourceError::Unknown { .. } | ResourceError::Invalid(_))
            | Self::Outbox(OutboxError::Config(_) | OutboxError::Logging(_))
            | Self::Point(PointError::Invalid(_))
            | Self::Certificates(CertificateError::Invalid(_)) => 2,
            #[cfg(feature = "demo")]
            Self::Participant(
                ParticipantError::Options(_) | ParticipantError::Resource(_) | ParticipantError::Logging(_),
            ) => 2,
            #[cfg(feature = "demo")]
            Self::Demo(error) => error.exit_code(),
            #[cfg(feature = "demo")]
            Self::Participant(_) => 1,
            Self::Runtime(_)
            | Self::Serve(_)
            | Self::Client(_)
            | Self::Backup(_)
            | Self::Point(_)
            | Self::Certificates(_)
            | Self::Resource(_)
            | Self::Outbox(_) => 1,
        }
    }
}
