//! Lets the commit index ride on the next append.
//!
//! After each commit, openraft sends every follower an append without entries. On a busy log that doubles the messages.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout};

use super::spare_followers::SpareFollowers;
use super::types::TypeConfig;
use crate::NodeId;

type Append = AppendEntriesRequest<TypeConfig>;

/// How much later a follower may learn of a commit. Reads do not wait for it: their heartbeat carries the index.
const NOTICE_DELAY: Duration = Duration::from_millis(20);

/// Holds back an append without entries, and drops it if another one follows. The first is a probe, and does not wait.
/// Nor does one to a follower that has just rested.
///
/// What is sent is always the latest request taken from `appends`. That matters because openraft counts a reply towards the
/// leader's lease from the time at which it handed out the latest request that the reply covers.
pub(super) fn merge(
    appends: impl Stream<Item = Append> + Unpin,
    spare_followers: SpareFollowers,
    to: NodeId,
) -> impl Stream<Item = Append> {
    stream::unfold(
        (appends.fuse(), spare_followers, true),
        move |(mut appends, spare_followers, is_first)| async move {
            let may_wait = !is_first && !spare_followers.rest(to).await;
            let mut append = appends.next().await?;
            let due = Instant::now() + NOTICE_DELAY;
            while may_wait
                && append.entries.is_empty()
                && let Ok(Some(later)) = timeout(due.saturating_duration_since(Instant::now()), appends.next()).await
            {
                append = later;
            }
            Some((append, (appends, spare_followers, false)))
        },
    )
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use openraft::entry::RaftEntry;
    use tokio::time::sleep_until;

    use super::{
        super::types::{LogId, Vote},
        *,
    };

    #[tokio::test(start_paused = true)]
    async fn a_notice_gives_way_to_the_next_append_or_is_sent_late() {
        let began = Instant::now();
        // Each request has the millisecond at which it is made as its commit index.
        let made = [(0, false), (1, true), (2, false), (5, true), (6, false), (9, false), (100, true), (101, false)];
        let appends = stream::iter(made).then(|(millis, has_entry)| async move {
            sleep_until(began + Duration::from_millis(millis)).await;
            let vote = Vote::new(1, 1);
            let id = LogId::new(vote.leader_id, millis);
            let entries = has_entry.then(|| RaftEntry::new_blank(id)).into_iter().collect();
            Append { vote, prev_log_id: None, entries, leader_commit: Some(id) }
        });
        let sent = merge(Box::pin(appends), SpareFollowers::default(), NodeId(2))
            .map(|append| (append.leader_commit.map_or(0, |id| id.index), began.elapsed().as_millis()));
        assert_eq!(sent.collect::<Vec<_>>().await, [(0, 0), (1, 1), (5, 5), (9, 26), (100, 100), (101, 101)]);
    }
}
