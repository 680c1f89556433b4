//! The XA names of branches. The gtrid contains the cluster and the transaction, the bqual the branch and its resource.
//!
//! ```text
//!   formatID 1448232020   gtrid  cluster (16 bytes) · xid (16 bytes)   bqual  number (4 bytes) · resource (1 to 60 bytes)
//! ```
//!
//! The cluster's id is random, so no other cluster has the same names. `XA RECOVER` lists the branches of all databases
//! on a server, so the name contains the resource.

use std::fmt;

use hex::encode_upper as hex;
use verdict_types::{BranchId, ClusterId, Outcome, ResourceName, Xid};

use crate::xa::{BranchName, sql_verb};

/// "VRDT".
pub(crate) const FORMAT: u64 = 0x5652_4454;
/// The maximum length of the resource's name, in bytes: a bqual has 64, of which the branch number takes four.
pub const MAX_RESOURCE: usize = 60;

const NUMBER: usize = 4;
const CLUSTER: usize = 16;

/// Displayed as in XA statements, in hexadecimal literals that need no quoting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct XaName {
    pub(crate) gtrid: String,
    pub(crate) bqual: String,
}

impl XaName {
    pub(crate) fn new(resource: &ResourceName, name: BranchName) -> Self {
        let BranchName { cluster, branch } = name;
        Self {
            gtrid: hex([cluster.0.as_slice(), branch.xid.as_bytes()].concat()),
            bqual: hex([branch.number.to_be_bytes().as_slice(), resource.as_str().as_bytes()].concat()),
        }
    }

    /// Commits or rolls back the prepared branch.
    pub(crate) fn end_statement(&self, outcome: Outcome) -> String {
        format!("XA {} {self}", sql_verb(outcome))
    }
}

impl fmt::Display for XaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "X'{}',X'{}',{FORMAT}", self.gtrid, self.bqual)
    }
}

/// Parses a row of `XA RECOVER`: formatID, the lengths of gtrid and bqual, and both. `None` if the branch is not of
/// this cluster and resource.
pub(crate) fn branch_of(
    resource: &ResourceName,
    cluster: ClusterId,
    (format, gtrid, bqual, data): &(u64, usize, usize, Vec<u8>),
) -> Option<BranchId> {
    if *format != FORMAT || gtrid.checked_add(*bqual)? != data.len() {
        return None;
    }
    let (gtrid, bqual) = data.split_at_checked(*gtrid)?;
    let (of, xid) = gtrid.split_at_checked(CLUSTER)?;
    let (number, at) = bqual.split_at_checked(NUMBER)?;
    let number = u32::from_be_bytes(number.try_into().ok()?);
    let xid = Xid::from_slice(xid).ok()?;
    (of == cluster.0 && at == resource.as_str().as_bytes()).then_some(BranchId { xid, number })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use verdict_types::LogTime;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([0xab; 16]);

    fn bytes(hex: &str) -> Vec<u8> {
        hex::decode(hex).unwrap()
    }

    fn row(name: &XaName) -> (u64, usize, usize, Vec<u8>) {
        let (gtrid, bqual) = (bytes(&name.gtrid), bytes(&name.bqual));
        (FORMAT, gtrid.len(), bqual.len(), [gtrid, bqual].concat())
    }

    #[test]
    fn only_generated_names_are_parsed() {
        let resource: ResourceName = "r".repeat(MAX_RESOURCE).try_into().unwrap();
        let xid = Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9);
        let branch = BranchId { xid, number: 4_000_000_000 };
        let row = row(&XaName::new(&resource, BranchName { cluster: CLUSTER, branch }));
        assert_eq!((row.1, row.2), (32, 64));
        assert_eq!(branch_of(&resource, CLUSTER, &row), Some(branch));

        assert_eq!(branch_of(&resource, ClusterId([0xac; 16]), &row), None, "another cluster's");
        assert_eq!(branch_of(&"orders".try_into().unwrap(), CLUSTER, &row), None, "another database's");
        let (format, gtrid, bqual, data) = row;
        for other in [
            (1, gtrid, bqual, data.clone()),
            (format, gtrid - 1, bqual + 1, data.clone()),
            (format, gtrid, bqual - 1, data.clone()),
            (format, usize::MAX, bqual, data.clone()),
            (format, 200, 0, data),
            (format, 2, 1, b"abc".to_vec()),
            (format, 0, 0, Vec::new()),
        ] {
            assert_eq!(branch_of(&resource, CLUSTER, &other), None, "{other:?}");
        }
    }

    #[test]
    fn names_match_the_vectors_of_all_sdks() {
        let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).unwrap();
        for vector in vectors["xa"].as_array().unwrap() {
            let text = |field: &str| vector[field].as_str().unwrap();
            let cluster = ClusterId(bytes(text("cluster")).try_into().unwrap());
            let number = vector["branch"].as_u64().unwrap().try_into().unwrap();
            let branch = BranchId { xid: Xid::parse(text("xid")).unwrap(), number };
            let name = XaName::new(&text("resource").try_into().unwrap(), BranchName { cluster, branch });
            assert_eq!(name.to_string(), format!("X'{}',X'{}',{}", text("gtrid"), text("bqual"), vector["format"]));
        }
    }

    #[test]
    fn a_name_needs_no_quoting() {
        let branch = BranchId { xid: Xid::new(LogTime::from_millis(1), 0, 1), number: 2 };
        let name = XaName::new(&"a".try_into().unwrap(), BranchName { cluster: CLUSTER, branch }).to_string();
        assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || "',".contains(c)), "{name}");
    }
}
