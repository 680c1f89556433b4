//! Passes events of the binary log to the client program.
//!
//! A prepared branch would block the replay: a change of a table without a key scans the rows that the branch has
//! locked. So a branch becomes an ordinary transaction, which ends at the place of its XA PREPARE as it will end later.
//! No later event has seen the difference, because the branch held its locks until then.

use std::{collections::BTreeSet, ops::Range, process::Stdio};

use tokio::{
    io::{AsyncWriteExt as _, BufWriter},
    process::{ChildStdin, Command},
};
use verdict_protocol::ResourceName;

use super::{
    log_files::{LogFiles, Place},
    log_text::{DELIMITER, Event, LogText},
};
use crate::point::{
    error::{Context as _, Result},
    programs::Running,
};

const NOTHING: &str = "DO 0";

#[derive(Clone, Copy, Debug)]
pub(super) enum Branching<'a> {
    /// All commit, except those whose XA PREPARE ends at one of these places.
    Ended {
        uncommitted: &'a BTreeSet<Place>,
    },
    LeftPrepared,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Source<'a> {
    pub(super) files: &'a LogFiles,
    /// For the program that prints the events.
    pub(super) options: &'a [&'a str],
    pub(super) branching: Branching<'a>,
}

#[derive(Debug)]
pub(super) struct Feed<'a> {
    input: BufWriter<ChildStdin>,
    source: Source<'a>,
}

impl<'a> Feed<'a> {
    /// Runs the client with what `send` gives it.
    pub(super) async fn run(
        client: &mut Command,
        resource: &ResourceName,
        source: Source<'a>,
        send: impl AsyncFnOnce(&mut Feed<'a>) -> Result<()>,
    ) -> Result<()> {
        let mut running = Running::start(client.stdin(Stdio::piped()))?;
        let input = BufWriter::with_capacity(1 << 16, running.child.stdin.take().expect("it is a pipe"));
        let mut feed = Feed { input, source };
        let sent = match send(&mut feed).await {
            Ok(()) => feed.input.flush().await.context("cannot write to the client"),
            Err(error) => Err(error),
        };
        drop(feed);
        // If the client has failed, its error says more than the broken pipe.
        running.finish(resource).await?;
        sent
    }

    pub(super) async fn send_line(&mut self, line: &[u8]) -> Result<()> {
        self.input.write_all(line).await.context("cannot write to the client")?;
        self.input.write_all(b"\n").await.context("cannot write to the client")
    }

    pub(super) async fn send_events(&mut self, range: &Range<Place>) -> Result<()> {
        let Source { files, options, branching } = self.source;
        for part in files.split(range)? {
            let (mut printed, mut text) = (files.print(&part, options)?, LogText::default());
            while let Some(mut line) = printed.next_line().await? {
                let event = text.read(&String::from_utf8_lossy(&line));
                let end = Place { file: part.start.file, offset: text.end };
                if event == Some(Event::OldGtid) {
                    // It would be out of order in the server's own log.
                    continue;
                }
                if let Some(statement) = event.and_then(|event| branching.replace(&event, end)) {
                    let delimiter = if line.ends_with(DELIMITER.as_bytes()) { DELIMITER } else { "" };
                    line = format!("{statement}{delimiter}").into_bytes();
                }
                self.send_line(&line).await?;
            }
        }
        Ok(())
    }
}

impl Branching<'_> {
    /// The statement to send instead of an event that ends at this place.
    fn replace(self, event: &Event, end: Place) -> Option<&'static str> {
        let Self::Ended { uncommitted } = self else { return None };
        match event {
            Event::XaStart => Some("BEGIN"),
            Event::XaPrepare(_) if uncommitted.contains(&end) => Some("ROLLBACK"),
            Event::XaPrepare(_) | Event::Commit => Some("COMMIT"),
            Event::XaEnd | Event::XaCommit(_) | Event::XaRollback(_) => Some(NOTHING),
            Event::File { .. } | Event::Group | Event::OldGtid | Event::Change(_) => None,
        }
    }
}
