//! Publishes a replica's status. It changes several times with each entry, so changes of the leadership have their own channel.

use openraft_rt::watch::WatchSender as _;

use crate::Status;
use crate::runtime::watch::{self, OrderedReceiver, OrderedSender};

#[derive(Clone)]
pub(crate) struct StatusSender {
    latest: OrderedSender<Status>,
    /// The first status with the present [leadership](Status::has_leadership_of).
    leadership: OrderedSender<Status>,
}

impl StatusSender {
    pub(crate) fn new(first: Status) -> (Self, OrderedReceiver<Status>) {
        let (latest, receiver) = watch::channel(first.clone());
        (Self { latest, leadership: watch::channel(first).0 }, receiver)
    }

    pub(crate) fn follow_leadership(&self) -> OrderedReceiver<Status> {
        self.leadership.subscribe()
    }

    pub(crate) fn send_if_modified(&self, modify: impl FnOnce(&mut Status) -> bool) {
        self.latest.send_if_modified(|status| {
            let is_modified = modify(status);
            self.leadership.send_if_modified(|first| {
                let is_new = !first.has_leadership_of(status);
                if is_new {
                    first.clone_from(status);
                }
                is_new
            });
            is_modified
        });
    }
}
