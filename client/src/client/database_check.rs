//! Whether a connection of the application leads to the database of a resource.

use verdict_proto::v1::{self, databases_client::DatabasesClient};
use verdict_types::ResourceName;

use super::{CallError, Verdict};

/// The result of [`Verdict::check_database`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseCheck {
    Same,
    /// With a text that names both databases.
    Mismatch(String),
    /// With the reason why the cluster cannot tell.
    Unchecked(String),
}

/// Who settles the branches that an application leaves in a database.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentPlace {
    Nodes,
    /// The cluster cannot see whether a participant does that, so the application has to say so.
    Participant,
}

impl Verdict {
    /// For `verdict-participant`, which reads `database`, `server` and `login`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn check_database(
        &self,
        resource: &ResourceName,
        database: &str,
        server: &str,
        login: &str,
        agent: AgentPlace,
    ) -> Result<DatabaseCheck, CallError> {
        let send = |channel, request| async move { DatabasesClient::new(channel).check_database(request).await };
        let resource = resource.to_string();
        let database = database.to_owned();
        let server = server.to_owned();
        let request = v1::CheckDatabaseRequest {
            resource,
            database,
            server,
            login: login.to_owned(),
            allow_participant: agent == AgentPlace::Participant,
        };
        let reply = self.caller.call(self.deadline, request, send, Ok).await?;
        Ok(match reply {
            _ if !reply.mismatch.is_empty() => DatabaseCheck::Mismatch(reply.mismatch),
            _ if !reply.unchecked.is_empty() => DatabaseCheck::Unchecked(reply.unchecked),
            _ => DatabaseCheck::Same,
        })
    }
}
