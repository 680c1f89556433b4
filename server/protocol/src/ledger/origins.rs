//! Refuses the votes of a database server that has been replaced: its commits would be lost.

use serde::{Deserialize, Serialize};

use super::{Change, Ledger, transition::Input};
use crate::{Answer, BranchNumber, Reason, ReasonCode, ResourceName, State, Xid};

/// The source code of the abort's reason. SDKs drop their connections to that server.
pub const FORMER_SERVER: &str = "FORMER_SERVER";

/// The server on which a branch was prepared. The log stores the position of its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub number: BranchNumber,
    pub resource: ResourceName,
    pub server: String,
}

impl Ledger {
    /// Why a transaction whose list is not closed yet has to abort, if it does.
    pub(crate) fn refuse_origins(&self, xid: Xid, origins: &[Origin]) -> Option<Reason> {
        // An application may reach the next server before the leader does, so an unknown name is no reason.
        let is_former = |origin: &&Origin| {
            let known = self.failovers.servers.get(&origin.resource);
            known.is_some_and(|known| known.former_names.contains(&origin.server))
        };
        let Origin { number, resource, server } = origins.iter().find(is_former)?;
        if !matches!(self.status(xid).state, State::Unknown | State::Active) {
            return None;
        }
        // Stored with the outcome, so another text needs another cluster version.
        let text = format!(
            "{resource}: branch {number} was prepared on a server that has been replaced ({server}): connect again. If that \
             server is the right one, see `verdict doctor`"
        );
        Some(Reason {
            source_code: FORMER_SERVER.to_owned(),
            retryable: true,
            ..Reason::new(ReasonCode::Refused, text)
        })
    }

    pub(super) fn check_origins(&mut self, xid: Xid, origins: &[Origin], changes: &mut Vec<Change>) -> Answer {
        match self.refuse_origins(xid, origins) {
            Some(reason) => self.abort(xid, Input::Abort, reason, changes),
            None => Ok(()),
        }
    }
}
