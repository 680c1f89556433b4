//! The names of prepared transactions: `verdict:<cluster>:<xid>:<branch>`. The cluster's id is random, as 32
//! hexadecimal digits, so no other cluster has the same names.

use std::fmt;

use verdict_types::{BranchId, ClusterId, Xid};

use crate::xa::BranchName;

/// The name under which a branch is prepared: at most 89 of the 199 bytes that PostgreSQL allows. Needs no quoting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gid(pub(crate) BranchName);

/// The beginning of all names of this cluster.
pub(crate) fn prefix(cluster: ClusterId) -> String {
    let cluster = hex::encode(cluster.0);
    format!("verdict:{cluster}:")
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BranchName { cluster, branch } = self.0;
        write!(f, "{}{branch}", prefix(cluster))
    }
}

/// Parses a name. `None` if the cluster did not generate exactly this name.
pub(crate) fn branch_of(cluster: ClusterId, gid: &str) -> Option<BranchId> {
    let (xid, number) = gid.strip_prefix(&prefix(cluster))?.split_once(':')?;
    let branch = BranchId { xid: Xid::parse(xid).ok()?, number: number.parse().ok()? };
    (Gid(BranchName { cluster, branch }).to_string() == gid).then_some(branch)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use verdict_types::LogTime;

    use super::*;

    #[derive(Deserialize)]
    struct Vectors {
        postgres: Vec<Vector>,
    }

    #[derive(Deserialize)]
    struct Vector {
        cluster: String,
        xid: String,
        branch: u32,
        name: String,
    }

    #[test]
    fn names_match_the_vectors_of_all_clients() {
        let vectors: Vectors =
            serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).expect("the vectors are valid");
        for Vector { cluster, xid, branch: number, name } in vectors.postgres {
            let cluster = u128::from_str_radix(&cluster, 16).expect("the cluster's id is hexadecimal");
            let cluster = ClusterId(cluster.to_be_bytes());
            let branch = BranchId { xid: Xid::parse(&xid).expect("the xid is valid"), number };
            assert_eq!(Gid(BranchName { cluster, branch }).to_string(), name);
            assert_eq!(branch_of(cluster, &name), Some(branch));
        }
    }

    #[test]
    fn only_generated_names_are_parsed() {
        let cluster = ClusterId([0xab; 16]);
        let branch = BranchId { xid: Xid::new(LogTime::from_millis(1_700_000_000_000), 7, 9), number: 4_000_000_000 };
        let gid = Gid(BranchName { cluster, branch }).to_string();
        assert!(gid.len() <= 89, "{gid}");
        assert!(
            gid.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":-".contains(&byte)),
            "{gid} needs no quoting"
        );
        assert_eq!(branch_of(cluster, &gid), Some(branch));
        assert_eq!(branch_of(ClusterId([0xac; 16]), &gid), None);
        for other in
            [format!("{gid} "), gid.replace(":4", ":04"), gid.to_uppercase(), "verdict:".to_owned(), String::new()]
        {
            assert_eq!(branch_of(cluster, &other), None, "{other}");
        }
    }
}
