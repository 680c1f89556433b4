//! Pins the bytes of each message, with the types of openraft in them. Votes, log ids, members and the metadata of snapshots
//! are stored in the same layout. A failure means that nodes of a release and of this program cannot work together.

#![allow(clippy::unwrap_used, reason = "a test")]

use openraft::entry::RaftEntry as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};

use super::*;
use crate::MessageKind;
use crate::raft::types::{Body, Entry, LeaderId, Members, Payload, StoredMembers};

fn line<T: Serialize + DeserializeOwned>(name: &str, message: T) -> String {
    let bytes = encode(&message).unwrap();
    assert_eq!(encode(&decode::<T>(&bytes).unwrap()).unwrap(), bytes, "{name}");
    format!("{name} {bytes:x}")
}

#[test]
fn messages_have_the_bytes_of_the_release() {
    use MessageKind as Kind;

    let id = |index| LogId { leader_id: LeaderId { term: 7, node_id: 2 }, index };
    let (vote, at) = (Vote::new_committed(8, 3), |index| Some(id(index)));
    let nodes: BTreeMap<_, _> = (1..=3).map(|node| (node, openraft::BasicNode::new(format!("n{node}:1")))).collect();
    let members = Members::new(vec![[1, 2].into(), [2].into()], nodes).unwrap();
    let meta = SnapshotMeta { last_log_id: at(20), last_membership: StoredMembers::new(at(4), members.clone()) };
    let section = SectionInfo { id: "open".to_owned(), length: 300, checksum: 9 };
    let payloads = [Payload::Blank, Payload::Normal(Body("abc".into())), Payload::Membership(members)];
    let entries = (11..).zip(payloads).map(|(index, payload)| Entry::new(id(index), payload)).collect();
    let append = AppendEntriesRequest { vote, prev_log_id: at(10), leader_commit: at(9), entries };
    let snapshot = Some((meta.clone(), vec![section.clone()]));
    let extent = Extent { vote: Some(vote), committed: at(21), purged: at(5), last: Some(22), snapshot };
    let lines = [
        format!("append {:x}", encode_append(&append, at(12)).unwrap()),
        line("append-success", AppendReply::Success),
        line("append-partial", AppendReply::PartialSuccess(at(11))),
        line("append-conflict", AppendReply::Conflict),
        line("append-higher-vote", AppendReply::HigherVote(vote)),
        line("vote", VoteRequest::<TypeConfig>::new(Vote::new(9, 1), at(13))),
        line("vote-reply", VoteResponse::<TypeConfig>::new(vote, at(14), false)),
        line("transfer-leader", TransferLeaderRequest::<TypeConfig>::new(vote, 2, at(15))),
        line("offer", SnapshotOffer { vote, meta, sections: vec![section.clone()] }),
        line("offer-missing", OfferReply::Missing(vec![section.id.clone()])),
        line("offer-done", OfferReply::Done(vote)),
        line("chunk", SectionChunk { vote, section: section.clone(), offset: 6, bytes: vec![1, 2].into() }),
        line("chunk-reply", ChunkReply { next: 200 }),
        line("read-index-reply", ReadIndexReply { at: at(16) }),
        line("fetch-extent", Fetch::Extent),
        line("fetch-entries", Fetch::Entries { from: 17 }),
        line("fetch-section", Fetch::Section { section, offset: 6 }),
        line("fetched-extent", FetchReply::Extent(Box::new(extent))),
        line("fetched-entries", FetchReply::Entries(vec![vec![1].into(), vec![2, 3].into()])),
        line("fetched-section", FetchReply::Section(vec![4, 5].into())),
        line("fetched-gone", FetchReply::Gone),
        line("hello", Hello { members: [(NodeId(1), "n1:1".to_owned())].into(), last: at(18) }),
        line("hello-reply", HelloReply { vote: Some(vote), last: at(19), acknowledged: at(18) }),
    ];
    assert_eq!(lines.join("\n"), include_str!("0.1.1.txt").trim_end());
    let kinds = [
        Kind::Append,
        Kind::Vote,
        Kind::PreVote,
        Kind::TransferLeader,
        Kind::OfferSnapshot,
        Kind::PutSections,
        Kind::Fetch,
        Kind::ReadIndex,
        Kind::Hello,
    ];
    assert!(kinds.into_iter().map(u32::from).eq(1..=9));
}

#[test]
fn a_vote_request_after_a_handover_has_the_bytes_of_the_release() {
    let (candidate, leader, last_log_id) = (Vote::new(9, 1), Vote::new_committed(8, 3), None::<LogId>);
    let request = VoteRequest::<TypeConfig> { vote: candidate, last_log_id, leadership_transfer_from: Some(leader) };
    let released = encode(&(candidate, last_log_id, true, leader)).unwrap();
    assert_eq!(encode(&request).unwrap(), released);
    assert_eq!(decode::<VoteRequest<TypeConfig>>(&released).unwrap(), request);
}
