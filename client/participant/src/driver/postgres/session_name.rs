//! The `application_name` of a session in a branch: `<own name> v:<token>`, and from Java also `:<timeout in seconds>`.

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use verdict_types::{ClusterId, Xid};

/// PostgreSQL cuts a longer name.
const MAX_BYTES: usize = 63;
/// Matches the names of all clusters.
pub(crate) const PATTERN: &str = "(^| )v:[A-Za-z0-9_-]{24}(:[0-9]+)?$";

pub(crate) fn token(cluster: ClusterId, xid: Xid) -> String {
    format!("v:{}", URL_SAFE.encode([&cluster.0[..2], xid.as_bytes()].concat()))
}

/// Shortens the own name, which is as the server shows it, to make room for the token.
pub(crate) fn compose(own: &str, cluster: ClusterId, xid: Xid) -> String {
    let token = token(cluster, xid);
    let own = &own[..own.floor_char_boundary(MAX_BYTES - token.len() - 1)];
    if own.is_empty() { token } else { format!("{own} {token}") }
}

/// It takes no snapshot, and holds until the branch is prepared.
pub(crate) fn set_statement(name: &str) -> String {
    format!("SET LOCAL application_name = E'{}'", name.replace('\\', "\\\\").replace('\'', "''"))
}

/// The transaction and its timeout, if the name is of this cluster.
pub(crate) fn parse(cluster: ClusterId, name: &str) -> Option<(Xid, Option<u64>)> {
    let mut parts = name.rsplit(' ').next()?.strip_prefix("v:")?.splitn(2, ':');
    let bytes = URL_SAFE.decode(parts.next()?).ok()?;
    let xid = Xid::from_slice(bytes.strip_prefix(&cluster.0[..2])?).ok()?;
    Some((xid, parts.next().map(str::parse).transpose().ok()?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn names_match_the_vectors_of_all_sdks_and_no_damaged_one_passes() {
        let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).unwrap();
        for vector in vectors["session_names"].as_array().unwrap() {
            let text = |field: &str| vector[field].as_str().unwrap();
            let cluster = ClusterId(hex::decode(text("cluster")).unwrap().try_into().unwrap());
            let (xid, seconds) = (Xid::parse(text("xid")).unwrap(), vector["seconds"].as_u64().filter(|it| *it > 0));
            if seconds.is_none() {
                assert_eq!(compose(text("own"), cluster, xid), text("name"));
            }
            let name = text("name");
            assert_eq!(parse(cluster, name), Some((xid, seconds)));
            assert_eq!(parse(ClusterId([1; 16]), name), None);
            for at in name.find("v:").unwrap()..name.len() {
                assert_ne!(parse(cluster, &name[..at]), Some((xid, seconds)));
                for other in ["é", ":", "=", "'", ""] {
                    let damaged = format!("{}{other}{}", &name[..at], &name[at + 1..]);
                    assert!(damaged == name || parse(cluster, &damaged) != Some((xid, seconds)), "{damaged}");
                }
            }
        }
    }
}
