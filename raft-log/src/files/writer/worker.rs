//! The worker that processes the queue step by step, without threads and without waiting. `spawn` runs it.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::handle::Shared;
use crate::files::batch::Record;
use crate::files::log::{Log, Staged, Synced, Written};
use crate::files::log_files::LogFiles;
use crate::files::storage_error::StorageError;

/// Called once when an append is durable, or with the reason why it may not be. Runs on the thread that writes the
/// files, so it must not block.
pub type Flushed = Box<dyn FnOnce(io::Result<()>) + Send>;
pub(super) type Reply = oneshot::Sender<Result<(), StorageError>>;

/// An operation in the queue.
pub(super) enum Op {
    Append { records: Vec<Record>, room: u32, flushed: Flushed },
    Truncate { after: Option<u64>, reply: Reply },
    Purge { index: u64, mark: Bytes, reply: Reply },
    Vote { vote: Bytes, reply: Reply },
    Read { range: Range<u64>, max_bytes: usize, reply: oneshot::Sender<Result<Vec<Record>, StorageError>> },
    Close { reply: oneshot::Sender<()> },
}

/// What the next step will do, so that a simulation can take time for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Write,
    Sync,
    Other,
}

enum Stage {
    Idle,
    Staged(Staged),
    Written(Written),
    Synced(Synced),
}

/// The callers that wait for the current operation.
enum Callers {
    Appends(Vec<(u32, Flushed)>),
    One(Reply),
}

pub(super) struct Worker {
    /// `None` after the files were closed.
    files: Option<LogFiles>,
    shared: Arc<Shared>,
    max_batch_bytes: usize,
    pending: VecDeque<Op>,
    stage: Stage,
    callers: Callers,
    /// The callers that wait until everything is closed.
    closing: Vec<oneshot::Sender<()>>,
}

impl Worker {
    pub(super) fn new(files: LogFiles, shared: Arc<Shared>, max_batch_bytes: usize) -> Self {
        let callers = Callers::Appends(Vec::new());
        Self {
            files: Some(files),
            shared,
            max_batch_bytes,
            pending: VecDeque::new(),
            stage: Stage::Idle,
            callers,
            closing: Vec::new(),
        }
    }

    /// Adds an operation.
    pub(super) fn enqueue(&mut self, op: Op) {
        self.pending.push_back(op);
    }

    /// Adds all operations in the queue, up to its capacity. So at most twice the capacity can wait.
    pub(super) fn enqueue_all(&mut self, queue: &mut mpsc::Receiver<Op>) {
        while self.pending.len() < queue.max_capacity() {
            let Ok(op) = queue.try_recv() else { return };
            self.pending.push_back(op);
        }
    }

    /// The log; `None` after it was closed.
    pub(super) fn log(&mut self) -> Option<&mut Log> {
        self.files.as_mut().map(|files| &mut files.log)
    }

    /// Replies to the callers of `close`, after all other files are closed too.
    pub(super) fn notify_closed(&mut self) {
        for reply in self.closing.drain(..) {
            let _gone = reply.send(());
        }
    }

    /// As [`Self::step`]. The time runs until the next step, because a simulated disk takes its time in between.
    pub(super) fn timed_step(&mut self) -> Option<Step> {
        self.shared.step.restart();
        let next = self.step();
        if next.is_none() {
            self.shared.step.stop();
        }
        next
    }

    /// Performs one step and returns what the next one will do; `None` if there is nothing left to do.
    fn step(&mut self) -> Option<Step> {
        let Some(files) = &mut self.files else {
            self.pending.drain(..).for_each(|op| reject(op, &self.shared, &StorageError::Closed));
            return None;
        };
        match mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Staged(staged) => match files.log.write(staged) {
                Ok(written) => {
                    self.stage = Stage::Written(written);
                    return Some(Step::Sync);
                }
                Err(error) => self.reply(Err(error)),
            },
            Stage::Written(written) => match files.log.sync(written) {
                Ok(synced) => {
                    self.stage = Stage::Synced(synced);
                    return Some(Step::Other);
                }
                Err(error) => self.reply(Err(error)),
            },
            Stage::Synced(synced) => {
                files.log.complete(synced);
                let next = files.log.next_index();
                if let Callers::Appends(_) = self.callers {
                    self.shared.tail().set_durable(next);
                }
                self.reply(Ok(()));
            }
            Stage::Idle => return self.start_next(),
        }
        if self.pending.is_empty() { None } else { Some(Step::Other) }
    }

    /// Starts the next operation.
    fn start_next(&mut self) -> Option<Step> {
        let files = self.files.as_mut()?;
        let op = self.pending.pop_front()?;
        if let Some(failure) = self.shared.failure()
            && !matches!(op, Op::Read { .. } | Op::Close { .. })
        {
            reject(op, &self.shared, &failure.again());
            return Some(Step::Other);
        }
        match op {
            Op::Append { records, room, flushed } => return Some(self.start_append(records, room, flushed)),
            Op::Truncate { after, reply } => {
                self.callers = Callers::One(reply);
                match files.log.stage_truncate(after) {
                    Ok(staged) => {
                        self.stage = Stage::Staged(staged);
                        return Some(Step::Write);
                    }
                    Err(error) => self.reply(Err(error)),
                }
            }
            Op::Purge { index, mark, reply } => {
                self.callers = Callers::One(reply);
                let done = files.log.purge_up_to(index, mark);
                self.reply(done);
            }
            Op::Vote { vote, reply } => {
                self.callers = Callers::One(reply);
                let done = files.save_vote(vote);
                self.reply(done);
            }
            Op::Read { range, max_bytes, reply } => {
                // The caller may have stopped waiting.
                let _gone = reply.send(files.log.read(range, max_bytes));
            }
            Op::Close { reply } => {
                self.files = None;
                self.closing.push(reply);
            }
        }
        Some(Step::Other)
    }

    /// Merges this append and those directly after it into one batch.
    fn start_append(&mut self, mut records: Vec<Record>, room: u32, flushed: Flushed) -> Step {
        let mut callers = vec![(room, flushed)];
        let mut bytes: usize = records.iter().map(Record::size).sum();
        while let Some(Op::Append { records: more, .. }) = self.pending.front() {
            bytes += more.iter().map(Record::size).sum::<usize>();
            if bytes > self.max_batch_bytes {
                break;
            }
            if let Some(Op::Append { records: more, room, flushed }) = self.pending.pop_front() {
                records.extend(more);
                callers.push((room, flushed));
            }
        }
        self.callers = Callers::Appends(callers);
        let staged = match &mut self.files {
            Some(files) => files.log.stage(&records),
            None => Err(StorageError::Closed),
        };
        match staged {
            Ok(staged) => {
                self.stage = Stage::Staged(staged);
                Step::Write
            }
            Err(error) => {
                self.reply(Err(error));
                Step::Other
            }
        }
    }

    /// Replies to the callers that wait for the current operation. The first error stops the writer.
    fn reply(&mut self, done: Result<(), StorageError>) {
        if let Err(error) = &done {
            self.shared.fail(error);
        }
        match mem::replace(&mut self.callers, Callers::Appends(Vec::new())) {
            Callers::Appends(appends) => {
                for (room, flushed) in appends {
                    self.shared.release(room);
                    flushed(done.clone().map_err(io::Error::from));
                }
            }
            Callers::One(reply) => {
                let _gone = reply.send(done);
            }
        }
    }
}

/// Replies with an error, without performing the operation.
fn reject(op: Op, shared: &Shared, error: &StorageError) {
    match op {
        Op::Append { room, flushed, .. } => {
            shared.release(room);
            flushed(Err(error.clone().into()));
        }
        Op::Truncate { reply, .. } | Op::Purge { reply, .. } | Op::Vote { reply, .. } => {
            let _gone = reply.send(Err(error.clone()));
        }
        Op::Read { reply, .. } => {
            let _gone = reply.send(Err(error.clone()));
        }
        Op::Close { reply } => {
            let _gone = reply.send(());
        }
    }
}
