//! Standard error of a server, which must go on if the disk of its log is full, or the reader ends or stalls.
//!
//! ```text
//!   log lines, panics, a fatal error ─▶ queue (bounded) ─▶ writer thread ─▶ standard error
//!                                         └─ full: drops the oldest   └─ error: drops the line
//! ```

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::VecDeque,
    io::{self, Write as _},
    panic,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use rustix::io::Errno;

/// About 5,000 lines.
const QUEUE_BYTES: usize = 1 << 20;
/// What a slow reader still receives of a process that exits.
const LAST_BYTES: usize = 16 << 10;
/// An exit waits this long for the whole queue, and then as long for its last lines.
const EXIT_WAIT: Duration = Duration::from_millis(1_500);
/// A panic waits for its message, because the process may abort next.
const PANIC_WAIT: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_millis(10);

static QUEUE: Mutex<Queue> =
    Mutex::new(Queue { lines: VecDeque::new(), bytes: 0, dropped: 0, has_writer: false, is_written: true });
static ADDED: Condvar = Condvar::new();
static WRITTEN: Condvar = Condvar::new();

struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped: u64,
    has_writer: bool,
    /// The writer has also finished the line that it took last.
    is_written: bool,
}

impl Queue {
    fn pop(&mut self) -> Option<Vec<u8>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }

    /// The latest line always stays, because it may be the reason for an exit.
    fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes && self.lines.len() > 1 {
            self.pop();
            self.dropped += 1;
        }
    }
}

fn queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends the messages of panics through the queue, and writes the queue when `main` returns or panics.
#[must_use]
pub struct MainGuard(());

impl MainGuard {
    /// Call it before other panic hooks are set, because it skips earlier ones while the queue is in use.
    pub fn install() -> Self {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !queue().has_writer {
                return print(panic);
            }
            let mut text = format!("thread '{}' {panic}\n", thread::current().name().unwrap_or("<unnamed>"));
            let backtrace = Backtrace::capture();
            text.extend((backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string()));
            let keeps_up = queue().bytes < LAST_BYTES;
            write(text);
            if keeps_up {
                wait_until_written(PANIC_WAIT);
            }
        }));
        Self(())
    }
}

impl Drop for MainGuard {
    fn drop(&mut self) {
        flush();
    }
}

/// From now on [`write()`] does not wait.
pub fn start_queue() -> io::Result<()> {
    thread::Builder::new().name("stderr".to_owned()).spawn(keep_writing)?;
    queue().has_writer = true;
    Ok(())
}

/// Writes text that ends with a line feed. Unlike `eprint!`, it does not panic if that fails.
pub fn write(line: impl Into<Vec<u8>>) {
    let line = line.into();
    let mut queue = queue();
    if !queue.has_writer {
        drop(queue);
        drop(io::stderr().write_all(&line));
        return;
    }
    (queue.bytes, queue.is_written) = (queue.bytes + line.len(), false);
    queue.lines.push_back(line);
    queue.shrink_to(QUEUE_BYTES);
    ADDED.notify_one();
}

pub fn dropped_lines() -> u64 {
    queue().dropped
}

/// Call it before the process exits.
pub(crate) fn flush() {
    wait_until_written(EXIT_WAIT);
    queue().shrink_to(LAST_BYTES);
    wait_until_written(EXIT_WAIT);
}

fn wait_until_written(limit: Duration) {
    drop(WRITTEN.wait_timeout_while(queue(), limit, |queue| !queue.is_written));
}

fn keep_writing() {
    let mut reported = 0;
    let mut is_cut = false;
    loop {
        let mut line = take_line();
        if is_cut {
            line.insert(0, b'\n');
        }
        let written = write_until_error(&line);
        is_cut = line[..written].last().map_or(is_cut, |last| *last != b'\n');
        let mut queue = queue();
        if written < line.len() {
            queue.dropped += 1;
        } else if queue.dropped > reported && queue.bytes < QUEUE_BYTES / 2 {
            let total = queue.dropped;
            drop(queue);
            tracing::warn!(lines = total - reported, total, "dropped log lines, because the log could not be written");
            reported = total;
        }
    }
}

fn take_line() -> Vec<u8> {
    let mut queue = queue();
    loop {
        if let Some(line) = queue.pop() {
            return line;
        }
        queue.is_written = true;
        WRITTEN.notify_all();
        queue = ADDED.wait(queue).unwrap_or_else(PoisonError::into_inner);
    }
}

/// Returns how many bytes it has written.
fn write_until_error(line: &[u8]) -> usize {
    let mut written = 0;
    while written < line.len() {
        match rustix::io::write(io::stderr(), &line[written..]) {
            // The parent may have made the pipe non-blocking.
            Err(Errno::AGAIN | Errno::INTR) => thread::sleep(RETRY_AFTER),
            Ok(0) | Err(_) => break,
            Ok(count) => written += count,
        }
    }
    written
}
