//! The header with which a called service replies. `docs/protocol.md` has its forms.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue};
use prost::Message as _;
use verdict_proto::v1;
use verdict_types::{BranchId, Xid};

use crate::wire::ToWire as _;

/// The header of a request with the cluster's id and the remaining milliseconds.
pub const CALLER: HeaderName = HeaderName::from_static("verdict-caller");
/// The header of a reply, or gRPC's trailer, with the service's votes.
pub const VOTES: HeaderName = HeaderName::from_static("verdict-votes");

const CONFLICT: &str = "conflict: ";
const MAX_TEXT: usize = 1_000;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Votes {
    Prepared(Prepared),
    Refused(Failure),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::client) struct Prepared {
    pub(in crate::client) branches: Vec<v1::Branch>,
    /// Empty transactions that the first caller commits for services in Java.
    pub(in crate::client) receipts: Vec<Xid>,
}

/// Why a transaction cannot commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) struct Failure {
    pub(in crate::client) kind: FailureKind,
    pub(in crate::client) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum FailureKind {
    Refused,
    /// The whole transaction may be repeated.
    Conflict,
    /// A part of the work may be committed.
    Mixed,
}

impl Failure {
    pub(in crate::client) fn refused(text: impl Into<String>) -> Self {
        Self { kind: FailureKind::Refused, text: text.into() }
    }
}

impl Votes {
    /// `call` has the xid and the path.
    pub(super) fn to_header(&self, call: BranchId) -> HeaderValue {
        match self {
            Self::Prepared(Prepared { branches, receipts }) => {
                let list =
                    v1::CommitRequest { xid: call.xid.to_wire(), branches: branches.clone(), ..Default::default() };
                let mut text = format!("prepared {} {}", call.number, STANDARD.encode(list.encode_to_vec()));
                for receipt in receipts {
                    write!(text, " {receipt}").expect("a string takes any text");
                }
                HeaderValue::try_from(text).expect("digits, Base64 and xids are valid in a header")
            }
            Self::Refused(failure) => refusal_header(failure),
        }
    }

    /// Anything but the votes for this call is a refusal.
    pub(super) fn parse(header: &HeaderValue, call: BranchId) -> Self {
        let header = header.to_str().unwrap_or_default();
        let (word, rest) = header.split_once(' ').unwrap_or((header, ""));
        let refused = |kind, text: &str| Self::Refused(Failure { kind, text: text.to_owned() });
        match (word, rest.strip_prefix(CONFLICT)) {
            ("refused", Some(text)) => refused(FailureKind::Conflict, text),
            ("refused", None) => refused(FailureKind::Refused, rest),
            ("mixed", _) => refused(FailureKind::Mixed, rest),
            ("prepared", _) => parse_prepared(rest, call).map_or_else(
                || refused(FailureKind::Refused, "its votes are malformed, or those of another call, as from a cache"),
                Self::Prepared,
            ),
            _ => refused(FailureKind::Refused, "its reply has a malformed verdict-votes"),
        }
    }
}

pub(super) fn refusal_header(Failure { kind, text }: &Failure) -> HeaderValue {
    let word = match kind {
        FailureKind::Refused => "refused ",
        FailureKind::Conflict => "refused conflict: ",
        FailureKind::Mixed => "mixed ",
    };
    let words: Vec<_> = text.split(|letter: char| !letter.is_ascii_graphic()).filter(|it| !it.is_empty()).collect();
    let mut text = words.join(" ");
    text.truncate(MAX_TEXT);
    // An application's error must not make its caller repeat the transaction.
    let quote = if text.starts_with(CONFLICT) { "> " } else { "" };
    HeaderValue::try_from(format!("{word}{quote}{text}").trim_end()).expect("printable ASCII is valid in a header")
}

fn parse_prepared(text: &str, call: BranchId) -> Option<Prepared> {
    let mut words = text.split(' ');
    let path = words.next()?;
    let list = v1::CommitRequest::decode(STANDARD.decode(words.next()?).ok()?.as_slice()).ok()?;
    let receipts = words.map(|word| Xid::parse(word).ok()).collect::<Option<_>>()?;
    let is_of_call = path == call.number.to_string() && list.xid == call.xid.to_wire();
    let are_prepared = list.branches.iter().all(|branch| branch.vote() == v1::Vote::Prepared);
    (is_of_call && are_prepared).then_some(Prepared { branches: list.branches, receipts })
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use verdict_types::LogTime;

    use super::*;

    fn draw_xid(random: &mut StdRng) -> Xid {
        Xid::new(LogTime::from_millis(1_800_000_000_000), 0, random.random())
    }

    #[test]
    fn votes_count_only_for_their_own_call_and_no_text_becomes_a_conflict() {
        let random = &mut StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let call = BranchId { xid: draw_xid(random), number: random.random_range(1..256) };
            let branch = |number| v1::Branch {
                number,
                resource: "stock".to_owned(),
                vote: v1::Vote::Prepared.into(),
                forgotten: true,
                ..Default::default()
            };
            let branches = (0..random.random_range(0..4)).map(|_| branch(random.random())).collect();
            let receipts = (0..random.random_range(0..3)).map(|_| draw_xid(random)).collect();
            let votes = Votes::Prepared(Prepared { branches, receipts });
            let header = votes.to_header(call);
            assert_eq!(Votes::parse(&header, call), votes);
            for other in [BranchId { number: call.number + 1, ..call }, BranchId { xid: draw_xid(random), ..call }] {
                assert!(matches!(Votes::parse(&header, other), Votes::Refused(_)));
            }

            let parts = ["conflict: ", "prepared ", "\r\n", "é", " ", "no"];
            let text: String = (0..random.random_range(0..6)).map(|_| parts[random.random_range(0..6)]).collect();
            let parsed = Votes::parse(&refusal_header(&Failure::refused(&text)), call);
            assert!(matches!(parsed, Votes::Refused(Failure { kind: FailureKind::Refused, .. })), "{text:?}");
        }
    }
}
