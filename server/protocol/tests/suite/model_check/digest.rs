//! Recognizes states that were visited before, by a 64-bit digest. The hash multiplies and folds like wyhash, because a
//! search computes millions of digests.

use std::{
    fmt::{self, Write},
    hash::{Hash, Hasher},
};

use verdict_protocol::Ledger;

use super::{
    participants::BranchState,
    scenario::BRANCHES,
    world::{Messages, World},
};

#[derive(Clone, Copy, Debug, Default)]
pub struct Digest(u64);

impl Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.write_u64(u64::from_le_bytes(*word)));
        let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        // The length distinguishes inputs that differ only by zeros at the end.
        self.write_u64(last ^ ((bytes.len() as u64) << 56));
    }

    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word ^ 0x2d35_8dcc_aa6c_78a5)
            * u128::from(word.rotate_left(32) ^ 0x8bb8_4b93_962e_acc9);
        let folded = (product >> 64) ^ (product & u128::from(u64::MAX));
        self.0 = (self.0 ^ u64::try_from(folded).expect("it is folded to 64 bits")).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        let folded = self.0 ^ (self.0 >> 32);
        folded.wrapping_mul(0xd6e8_feb8_6659_fd93) ^ (folded >> 29)
    }
}

pub fn digest_of(value: &impl Hash) -> u64 {
    let mut digest = Digest::default();
    value.hash(&mut digest);
    digest.finish()
}

/// Equal for ledgers that differ only in the log indexes of their decisions.
pub fn ledger_digest(ledger: &Ledger) -> u64 {
    /// Digests the text that is written to it, without the numbers after `index`.
    #[derive(Default)]
    struct DigestWriter {
        digest: Digest,
        is_index: bool,
    }

    impl Write for DigestWriter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            if !(self.is_index && text.bytes().all(|byte| byte.is_ascii_digit())) {
                self.digest.write(text.as_bytes());
            }
            self.is_index = text == "index" || (self.is_index && text == ": ");
            Ok(())
        }
    }

    let mut writer = DigestWriter::default();
    write!(writer, "{ledger:?}").expect("digesting does not fail");
    writer.digest.finish()
}

impl World {
    /// Removes messages that can have no effect any more, so that states with the same future have the same digest.
    pub fn forget_irrelevant(&mut self) {
        for branch in 0..BRANCHES {
            let (id, state) = (self.branch_id(branch), self.branches[branch]);
            let is_final = match state {
                BranchState::Committed => true,
                BranchState::RolledBack => self.received_rollback[branch],
                BranchState::Working | BranchState::Lost | BranchState::Prepared | BranchState::ReadOnly => false,
            };
            if state == BranchState::Committed {
                self.instructions[branch].commit = false;
            }
            if state == BranchState::RolledBack && is_final {
                self.instructions[branch].rollback = false;
            }
            if self.outcome_of(branch).is_none() {
                continue;
            }
            for node in 0..2 {
                // A node applies the whole log before it leads.
                let ledger = if self.leads(node) { &self.nodes[node].ledger } else { &self.log.ledger };
                let is_decided = ledger.outcome(id.xid).is_some();
                let record = ledger.transaction(id.xid).and_then(|open| open.branches.get(&id.number));
                let is_settled = record.is_none_or(|record| record.settlement.is_some());
                let messages = &mut self.messages[node][branch];
                if is_decided {
                    // The coordinator ignores votes for a decided transaction.
                    (messages.voted_prepared, messages.voted_read_only, messages.voted_refused) = (false, false, false);
                    (messages.concluded_committed, messages.concluded_fenced) = (false, false);
                    if is_final {
                        (messages.prepare, messages.delegate, messages.fence) = (false, false, false);
                    }
                }
                let is_contradicted = (state == BranchState::Committed && messages.rollback)
                    || (state == BranchState::RolledBack && messages.commit);
                if is_decided && is_final && is_settled && !is_contradicted {
                    *messages = Messages::default();
                }
            }
        }
    }
}
