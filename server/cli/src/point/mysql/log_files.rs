//! The numbered files of a binary log, and the program that prints them as SQL.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Stdio,
};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Split},
    process::ChildStdout,
};

use crate::point::{
    error::{Context as _, Result, failed, invalid},
    manifest::Position,
    programs::{self, Running},
};

/// A file starts with four bytes that are no event.
const FIRST_OFFSET: u64 = 4;

/// A place in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) file: u64,
    pub(super) offset: u64,
}

#[derive(Debug)]
pub(super) struct LogFiles {
    program: PathBuf,
    folder: PathBuf,
    stem: String,
    /// By the number of the file. They are read once, because the restore itself may append to this log.
    sizes: BTreeMap<u64, u64>,
}

fn split_name(file: &str) -> Option<(&str, u64)> {
    let (stem, number) = file.rsplit_once('.')?;
    Some((stem, number.parse().ok()?))
}

impl LogFiles {
    /// Finds the files of the log that has this position.
    pub(super) fn list(program: PathBuf, folder: &Path, position: &Position) -> Result<Self> {
        let (stem, _) = split_name(&position.file).ok_or_else(|| invalid(format!("{position} is in no binary log")))?;
        let unreadable = format!("cannot read {}", folder.display());
        let mut sizes = BTreeMap::new();
        for entry in fs::read_dir(folder).context(&unreadable)? {
            let entry = entry.context(&unreadable)?;
            if let Some((_, number)) = entry.file_name().to_str().and_then(split_name).filter(|(its, _)| *its == stem) {
                sizes.insert(number, entry.path().metadata().context(&unreadable)?.len());
            }
        }
        Ok(Self { program, folder: folder.to_owned(), stem: stem.to_owned(), sizes })
    }

    pub(super) fn path(&self, file: u64) -> PathBuf {
        self.folder.join(format!("{}.{file:06}", self.stem))
    }

    pub(super) fn find(&self, position: &Position) -> Result<Place> {
        let (offset, path) = (position.position, self.folder.join(&position.file));
        let file = split_name(&position.file).filter(|(stem, _)| *stem == self.stem).map(|(_, number)| number);
        match file.and_then(|file| self.sizes.get_key_value(&file)) {
            Some((&file, &size)) if size >= offset => Ok(Place { file, offset }),
            Some((_, size)) => Err(failed(format!("{} ends at {size}, before the position {offset}", path.display()))),
            None => Err(failed(format!("{} is missing", path.display()))),
        }
    }

    pub(super) fn end(&self) -> Place {
        self.sizes.last_key_value().map(|(&file, &offset)| Place { file, offset }).unwrap_or_default()
    }

    /// None if the folder lacks that file.
    pub(super) fn start_of(&self, file: u64) -> Option<Place> {
        self.sizes.contains_key(&file).then_some(Place { file, offset: FIRST_OFFSET })
    }

    /// Splits a range into one for each file.
    pub(super) fn split(&self, range: &Range<Place>) -> Result<Vec<Range<Place>>> {
        let part = |file| {
            let size =
                *self.sizes.get(&file).ok_or_else(|| failed(format!("{} is missing", self.path(file).display())))?;
            Ok(range.start.max(Place { file, offset: FIRST_OFFSET })..range.end.min(Place { file, offset: size }))
        };
        let parts: Vec<_> = (range.start.file..=range.end.file).map(part).collect::<Result<_>>()?;
        Ok(parts.into_iter().filter(|part| !part.is_empty()).collect())
    }

    /// The range lies in one file.
    pub(super) fn print(&self, range: &Range<Place>, options: &[&str]) -> Result<Printed> {
        let mut command = programs::command(&self.program, |_| false);
        // MariaDB's newer programs would refuse a log into which an older one has been replayed by hand.
        command.args(["--no-defaults", "--verify-binlog-checksum", "--loose-skip-gtid-strict-mode"]).args(options);
        command.args([
            format!("--start-position={}", range.start.offset),
            format!("--stop-position={}", range.end.offset),
        ]);
        let mut running = Running::start(command.arg("--").arg(self.path(range.start.file)).stdout(Stdio::piped()))?;
        let output = running.child.stdout.take().expect("it is a pipe");
        Ok(Printed { running: Some(running), lines: BufReader::with_capacity(1 << 16, output).split(b'\n') })
    }
}

#[derive(Debug)]
pub(super) struct Printed {
    running: Option<Running>,
    lines: Split<BufReader<ChildStdout>>,
}

impl Printed {
    /// None once the program has succeeded. A statement may have bytes that are no text.
    pub(super) async fn next_line(&mut self) -> Result<Option<Vec<u8>>> {
        let line = self.lines.next_segment().await.context("cannot read the binary log")?;
        if let Some(running) = self.running.take_if(|_| line.is_none()) {
            running.wait().await?;
        }
        Ok(line)
    }
}
