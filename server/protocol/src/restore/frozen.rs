//! Calls for frozen transactions. The coordinator keeps no progress for these, so no timer and no reply can move them.

use std::collections::BTreeSet;

use crate::{BranchId, Coordinator, Instruction, Ledger, LogTime, Refusal, Reply, Request, StepNote, Xid};

/// Frozen branches that are remembered because they inquired. They only serve to alert operators.
const MAX_INQUIRIES: usize = 10_000;
/// A branch that has not inquired for this long no longer counts as waiting, in milliseconds.
const INQUIRY_COUNTS_MS: u64 = 300_000;

impl Coordinator {
    /// The number of frozen transactions that the backup knows, or whose branches have lately inquired at this node.
    #[must_use]
    pub fn frozen_count(&self, now: LogTime, ledger: &Ledger) -> u64 {
        let waiting =
            self.frozen_inquiries.iter().filter(|(branch, at)| still_waits(**branch, now.since(**at), ledger));
        let xids: BTreeSet<Xid> = waiting.map(|(branch, _)| branch.xid).chain(ledger.frozen()).collect();
        xids.len() as u64
    }

    /// Returns the reply if a restore holds the request back.
    pub(crate) fn answer_frozen(&mut self, now: LogTime, request: &Request, ledger: &Ledger) -> Option<Reply> {
        let xid = match request {
            // An error would stall the participant's sweep of its other branches.
            Request::Inquire { branch, .. } => {
                if ledger.is_frozen_branch(*branch) {
                    self.frozen_inquiries.insert(*branch, now);
                    if self.frozen_inquiries.len() > MAX_INQUIRIES {
                        self.frozen_inquiries.pop_first();
                    }
                }
                let wait = Reply::Instruction { branch: *branch, order: Instruction::Wait };
                return ledger.is_held(branch.xid).then_some(wait);
            }
            Request::Note { notes, .. } if matches!(notes[..], [(_, StepNote::Continued { .. })]) => return None,
            Request::Vote { branch, .. } => branch.xid,
            Request::Begin { xid, .. }
            | Request::Enlist { xid, .. }
            | Request::Commit { xid, .. }
            | Request::Submit { xid, .. }
            | Request::Await { xid, .. }
            | Request::Rollback { xid, .. }
            | Request::ReportSettled { xid, .. }
            | Request::Resolve { xid, .. }
            | Request::Retry { xid }
            | Request::Note { xid, .. }
            | Request::Forget { xid, .. } => *xid,
            Request::OpenSession { .. }
            | Request::ChangeSettings { .. }
            | Request::Audit { .. }
            | Request::Doubt { .. } => return None,
        };
        ledger.is_held(xid).then_some(Reply::Refused(Refusal::Frozen))
    }
}

fn still_waits(branch: BranchId, silent_ms: u64, ledger: &Ledger) -> bool {
    silent_ms < INQUIRY_COUNTS_MS && ledger.is_frozen_branch(branch)
}
