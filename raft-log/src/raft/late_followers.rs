//! Which followers hold back a purge of the log.
//!
//! A lost message or an election silences a follower for a moment, and the next commit may need it. After a purge, that
//! commit would wait for a snapshot. So a follower that has replied while it was behind may be silent for longer than others.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::hello::Need;
use crate::NodeId;

/// For how many election timeouts a follower that is catching up may be silent.
const SILENT_TIMEOUTS: u32 = 5;

/// Since when each follower lacks entries that a purge may remove.
#[derive(Debug, Default)]
pub(super) struct LateFollowers(BTreeMap<NodeId, Instant>);

impl LateFollowers {
    /// For each live follower that lacks entries before `kept_from`, the index of the first one.
    pub(super) fn needed_entries(
        &mut self,
        mut needs: Vec<Need>,
        kept_from: u64,
        election_timeout: Duration,
    ) -> Vec<u64> {
        needs.retain(|need| need.next < kept_from);
        self.0.retain(|peer, _| needs.iter().any(|need| need.peer == *peer));
        needs.retain(|need| {
            let is_catching_up = need.replied_at > *self.0.entry(need.peer).or_insert_with(Instant::now);
            let timeouts = if is_catching_up { SILENT_TIMEOUTS } else { 1 };
            need.replied_at.elapsed() <= election_timeout * timeouts
        });
        needs.into_iter().map(|need| need.next).collect()
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn is_kept_for(followers: &mut LateFollowers, next: u64, replied_at: Instant) -> bool {
        followers.needed_entries(vec![Need { peer: NodeId(2), next, replied_at }], 100, TIMEOUT) == [next]
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_follower_that_has_replied_while_it_was_behind_may_be_silent_for_longer() {
        let followers = &mut LateFollowers::default();
        let before_it_fell_behind = Instant::now();
        assert!(is_kept_for(followers, 50, before_it_fell_behind));
        sleep(TIMEOUT * 2).await;
        assert!(!is_kept_for(followers, 50, before_it_fell_behind), "it may be dead");

        let while_behind = Instant::now();
        sleep(TIMEOUT * 4).await;
        assert!(is_kept_for(followers, 60, while_behind));
        sleep(TIMEOUT * 2).await;
        assert!(!is_kept_for(followers, 60, while_behind));

        let caught_up = Instant::now();
        assert!(!is_kept_for(followers, 100, caught_up), "it needs none of them");
        sleep(TIMEOUT * 2).await;
        assert!(!is_kept_for(followers, 99, caught_up), "an earlier lag does not count");
    }
}
