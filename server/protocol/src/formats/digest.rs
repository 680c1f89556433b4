//! Digests of the whole ledger, by which nodes find out whether they have computed the same state.

use std::{collections::BTreeMap, mem};

use sha2::{Digest as _, Sha256};

use crate::LedgerSnapshot;

/// Computes digests of one ledger. A section that has not changed since the last digest is not encoded again.
#[derive(Debug, Default)]
pub struct Digester {
    sections: BTreeMap<String, [u8; 32]>,
}

impl Digester {
    pub fn digest(&mut self, snapshot: LedgerSnapshot) -> [u8; 32] {
        let known = mem::take(&mut self.sections);
        let mut whole = Sha256::new();
        for (id, body) in snapshot.sections() {
            let section = known.get(&id).copied().unwrap_or_else(|| Sha256::digest(body()).into());
            whole.update(&id);
            whole.update(section);
            self.sections.insert(id, section);
        }
        whole.finalize().into()
    }
}
