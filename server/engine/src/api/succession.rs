//! A restored node tells those of the lost cluster to stop. They would still call web services, which nothing can fence.

use verdict_proto::peer::v1::Message;
use verdict_protocol::{Fact, OperatorNote, Request, RestoreStage};

use super::{Services, context::ApiContext, error::ApiError};
use crate::cluster::SUPERSEDED;

impl Services {
    pub(crate) fn has_restore_finish_run(&self) -> bool {
        self.0.group.read(|ledger, _| ledger.facts().has_restore_finish_run(ledger.incarnation()))
    }

    pub(crate) async fn supersede(&self, address: &str) {
        if self.0.group.read(|ledger, _| ledger.restore_stage() > Some(RestoreStage::Paused)) {
            self.0.peers.announce_restore(address).await;
        }
    }

    pub(crate) fn superseded(&self) -> Option<String> {
        self.0.group.superseded.get().cloned()
    }
}

impl ApiContext {
    /// Only the restored node has the old addresses, and another one may lead by now. So the log tells it.
    pub(super) async fn record_finish(&self, note: &OperatorNote) -> Result<(), ApiError> {
        let incarnation = self.group.read(|ledger, _| ledger.incarnation());
        let action = format!("ran restore finish for incarnation {incarnation}");
        self.request(Request::Audit { note: note.clone(), action, fact: Some(Fact::RestoreFinishRan { incarnation }) })
            .await
            .map(drop)
    }

    /// Also if this node has run all along: it may have been cut off, and taken for lost.
    pub(super) fn stop_if_superseded(&self, message: &Message) {
        let Message { kind: SUPERSEDED, from, incarnation, address, cluster_id, .. } = message else { return };
        let Some(own) = self.replica.roster().identity() else { return };
        if cluster_id[..] == own.cluster && own.incarnation < *incarnation {
            self.group.stop_for_good(format!(
                "this node is from before a restore: node {from} at {address:?} belongs to incarnation {incarnation} of \
                 the cluster, and this node to {}. Keep it stopped, and see docs/backup.md",
                own.incarnation
            ));
        }
    }
}
