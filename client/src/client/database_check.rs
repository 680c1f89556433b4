//! Whether a connection of the application leads to the database of a resource.

use tonic::{Code, Response};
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
    /// For `verdict-participant`, which reads `database` and `server`.
    ///
    /// # Errors
    /// [`CallError`] if the call failed.
    #[doc(hidden)]
    pub async fn check_database(
        &self,
        resource: &ResourceName,
        database: &str,
        server: &str,
        agent: AgentPlace,
    ) -> Result<DatabaseCheck, CallError> {
        let send = |channel, request| async move {
            match DatabasesClient::new(channel).check_database(request).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    let unchecked = "the node runs an older program".to_owned();
                    Ok(Response::new(v1::CheckDatabaseResponse { unchecked, ..Default::default() }))
                }
                reply => reply,
            }
        };
        let resource = resource.to_string();
        let database = database.to_owned();
        let server = server.to_owned();
        let request = v1::CheckDatabaseRequest {
            resource,
            database,
            server,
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
