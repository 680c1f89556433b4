//! The history's sled database. Its rows are ordered by the time at which transactions ended. A search reads and
//! filters them from the latest on. There is no index: all 100,000 rows take about a second in a debug build.
//!
//! ```text
//!   tree       key                   value
//!   rows       ended_ms · xid        the transaction as a protobuf message, and those before it: see `packs`
//!   gaps       first_ms · last_ms    empty
//!   audit      log index · place     what an operator or admin has done, as a protobuf message
//!   (default)  "progress"            log index · log time: up to there each ended transaction is recorded or in a gap
//!   (default)  "dropped"             log time: rows up to there have been removed
//! ```

use std::{
    fs::{self, File, TryLockError},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use prost::Message as _;
use sled::{Config, Db, Error, IVec, Mode, Tree};
use verdict_client::{
    AuditPage, AuditRecord, EndedTransaction, HistoryPage, HistoryQuery, Key, LogTime, Xid,
    wire::{FromWire as _, ToWire as _, millis},
};
use verdict_engine::{HistoryEntry, HistoryFilter, internal::DetailedPage};
use verdict_proto::v1;

use super::{
    HistoryLimits,
    packs::{PACK_ROWS, Packs, RowKey, Size},
    queue::{Batch, Progress},
};

const CACHE_BYTES: u64 = 16 << 20;
/// How long a write may be in memory only.
const FLUSH_INTERVAL_MS: u64 = 1_000;
/// How long to wait while another process holds the lock on the database.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const FULL_DISK: [io::ErrorKind; 3] =
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded, io::ErrorKind::FileTooLarge];
const PROGRESS: &str = "progress";
const DROPPED: &str = "dropped";
/// How long the audit is kept. It is small.
const KEEP_AUDIT: Duration = Duration::from_secs(400 * 24 * 3_600);
/// Gaps that are at most this far apart are merged.
const MERGE_GAPS_MS: u64 = 60_000;

/// The fields that a row has besides those of its transaction. A program that does not know them skips them.
#[derive(prost::Message)]
struct MoreFields {
    #[prost(bytes = "vec", tag = "900")]
    details: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Store {
    db: Db,
    rows: Rows,
    limits: HistoryLimits,
    size: Size,
    progress: Progress,
}

/// The searchable part of the database.
#[derive(Clone, Debug)]
pub(super) struct Rows {
    ended: Packs,
    gaps: Tree,
    audit: Tree,
    default: Tree,
}

impl Store {
    /// Opens the database in `folder`. If it is damaged, moves it to `<folder>.damaged`, replacing an earlier one
    /// there, and creates a new one.
    pub(super) fn open_or_recreate(folder: &Path, limits: HistoryLimits) -> Result<Self, Error> {
        wait_until_unlocked(&folder.join("db"))?;
        // sled panics on some kinds of damage.
        let damage = match catch_unwind(AssertUnwindSafe(|| Self::open(folder, limits))) {
            Ok(Ok(store)) => return Ok(store),
            // An error of the operating system, such as a full disk: a new database would fail as well.
            Ok(Err(Error::Io(error))) if error.raw_os_error().is_some() => return Err(Error::Io(error)),
            // sled's copy of such an error has only its kind.
            Ok(Err(Error::Io(error))) if FULL_DISK.contains(&error.kind()) => return Err(Error::Io(error)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "its database panicked".to_owned(),
        };
        let aside = folder.with_extension("damaged");
        if let Err(error) = fs::remove_dir_all(&aside)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(Error::Io(error));
        }
        fs::rename(folder, &aside)?;
        tracing::warn!(
            damage, moved_to = %aside.display(),
            "began a new history of ended transactions because the old one was damaged; no transaction is affected"
        );
        Self::open(folder, limits)
    }

    fn open(folder: &Path, limits: HistoryLimits) -> Result<Self, Error> {
        let is_new = !folder.join("db").exists();
        if !is_new {
            remove_unfinished_snapshots(folder)?;
        }
        let config = Config::new().path(folder).mode(Mode::LowSpace).cache_capacity(CACHE_BYTES);
        let db = config.flush_every_ms(Some(FLUSH_INTERVAL_MS)).open()?;
        let rows = Rows {
            ended: Packs(db.open_tree("rows")?),
            gaps: db.open_tree("gaps")?,
            audit: db.open_tree("audit")?,
            default: Tree::clone(&db),
        };
        // Reading every row also detects damage.
        let size = rows.ended.measure()?;
        let (index, at) = match db.get(PROGRESS)? {
            Some(value) => pair(&value),
            None if is_new => {
                db.insert(PROGRESS, &two(0, 0))?;
                db.flush()?;
                (0, 0)
            }
            // sled opens a file that it cannot read as an empty database.
            None => return Err(io::Error::new(io::ErrorKind::InvalidData, "the database has lost its records").into()),
        };
        let progress = Progress { index, at: LogTime::from_millis(at) };
        Ok(Self { db, rows, limits, size, progress })
    }

    /// Fails unless the disk takes a write of the size of one of sled's segments.
    pub(super) fn probe(&self) -> Result<(), Error> {
        const KEY: &str = "probe";
        self.db.insert(KEY, vec![0; 512 << 10])?;
        self.db.flush()?;
        self.db.remove(KEY)?;
        self.db.flush().map(drop)
    }

    pub(super) fn rows(&self) -> Rows {
        self.rows.clone()
    }

    /// Writes a batch, its progress last: if a crash loses the progress, the same transactions are written again.
    pub(super) fn write(&mut self, batch: Batch) -> Result<(), Error> {
        let Batch { began, ended, mut details, actions, gap, progress } = batch;
        if let Some(began) = began.filter(|began| began.index > self.progress.index) {
            self.add_gap(self.progress.at, began.at)?;
        }
        if let Some((first, last)) = gap {
            self.add_gap(first, last)?;
        }
        let row = |ended: EndedTransaction| {
            let more = MoreFields { details: details.remove(&ended.xid).unwrap_or_default() };
            let key = key(ended.ended_at, Some(ended.xid));
            let mut row = ended.to_wire().encode_to_vec();
            row.extend(more.encode_to_vec());
            (key, row.into())
        };
        let added = self.rows.ended.insert(ended.into_iter().map(row).collect(), PACK_ROWS)?;
        self.size = self.size + added;
        let mut last = (0, 0);
        for record in actions {
            last = (record.index, if record.index == last.0 { last.1 + 1 } else { 0 });
            self.rows.audit.insert(two(last.0, last.1), record.to_wire().encode_to_vec())?;
        }
        self.remove_old(progress.at, added)?;
        // After a restart the log delivers old entries again, which must not move the progress back.
        if progress.index > self.progress.index {
            self.db.insert(PROGRESS, &two(progress.index, progress.at.as_millis()))?;
            self.progress = progress;
        }
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<(), Error> {
        self.db.flush()?;
        Ok(())
    }

    fn add_gap(&self, first: LogTime, last: LogTime) -> Result<(), Error> {
        let (mut first, mut last) = (first.as_millis(), last.as_millis());
        // In one step, so that neither a search nor a crash finds the earlier gap missing.
        let mut change = sled::Batch::default();
        if let Some((earlier, _)) = self.rows.gaps.last()? {
            let (earlier_first, earlier_last) = pair(&earlier);
            if first <= earlier_last.saturating_add(MERGE_GAPS_MS) {
                change.remove(earlier);
                (first, last) = (first.min(earlier_first), last.max(earlier_last));
            }
        }
        change.insert(&two(first, last)[..], &[]);
        self.rows.gaps.apply_batch(change)
    }

    fn remove_old(&mut self, now: LogTime, added: Size) -> Result<(), Error> {
        let oldest = now.minus(millis(self.limits.keep));
        let mut excess = self.size - Size { rows: self.limits.rows, bytes: self.limits.bytes };
        // A release without this limit may have stored far more. That shrinks as new rows arrive, so an upgrade deletes nothing.
        excess.bytes = excess.bytes.min(2 * added.bytes);
        let removed = self.rows.ended.remove_first(excess, &key(oldest, None))?;
        self.size = self.size - removed;
        if removed != Size::default() {
            let first_kept = self.rows.ended.first_key()?.map_or(now.as_millis(), |key| pair(&key).0);
            self.db.insert(DROPPED, &first_kept.to_be_bytes())?;
        }
        while let Some((key, _)) = self.rows.gaps.first()? {
            if pair(&key).1 >= oldest.as_millis() {
                break;
            }
            self.rows.gaps.remove(key)?;
        }
        let oldest = now.minus(millis(KEEP_AUDIT));
        while let Some((key, row)) = self.rows.audit.first()? {
            if decode_action(&row).is_some_and(|record| record.at >= oldest) {
                break;
            }
            self.rows.audit.remove(key)?;
        }
        Ok(())
    }
}

/// sled writes a snapshot of its index while it opens. It would take one that a crash has cut short for damage.
fn remove_unfinished_snapshots(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let file = entry?.path();
        if file.extension().is_some_and(|it| it == "generating") {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// sled locks its file, and reports a locked file like a damaged one. The lock can outlast the process that held it: a
/// child that was forked while the file was open keeps it until it executes its own program.
fn wait_until_unlocked(file: &Path) -> io::Result<()> {
    let file = match File::open(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    let begin = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return file.unlock(),
            Err(TryLockError::WouldBlock) if begin.elapsed() < LOCK_TIMEOUT => thread::sleep(LOCK_TIMEOUT / 500),
            Err(error) => return Err(error.into()),
        }
    }
}

impl Rows {
    /// Makes all trees durable.
    pub(super) fn flush(&self) -> Result<(), Error> {
        self.ended.0.flush().map(drop)
    }

    pub(super) fn search(&self, query: &HistoryQuery) -> Result<HistoryPage, Error> {
        self.read_page(query, |_| {})
    }

    pub(super) fn search_with_details(&self, query: &HistoryQuery) -> Result<DetailedPage, Error> {
        let mut details = Vec::new();
        let mut page =
            self.read_page(query, |row| details.push(MoreFields::decode(row).unwrap_or_default().details))?;
        // Read last, because rows may have been removed meanwhile.
        let dropped = self.default.get(DROPPED)?.map(|value| LogTime::from_millis(pair(&value).0));
        page.gaps.extend(dropped.filter(|_| !page.more).map(|until| (LogTime::default(), until)));
        Ok((page, details))
    }

    /// Calls `take` with each row of the page.
    fn read_page(&self, query: &HistoryQuery, mut take: impl FnMut(&[u8])) -> Result<HistoryPage, Error> {
        let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
        let since = query.since.unwrap_or_default();
        let until = query.until.map(|until| key(until, None));
        let before = query.before.map(|(at, xid)| key(at, Some(xid)));
        let end = [until, before].into_iter().flatten().min();
        let start = key(since, None);
        let mut page = HistoryPage::default();
        if end.as_ref().is_some_and(|end| *end <= start) {
            return Ok(page);
        }
        for row in self.ended.read_back(start, end)? {
            let row = row?;
            let Some(transaction) = decode(&row).filter(|transaction| matches(query, transaction)) else { continue };
            if page.transactions.len() == limit {
                page.more = true;
                break;
            }
            take(&row);
            page.transactions.push(transaction);
        }
        let oldest = page.transactions.last().filter(|_| page.more).map_or(since, |last| last.ended_at).as_millis();
        let newest = end.map_or(u64::MAX, |end| pair(&end).0);
        for gap in self.gaps.iter().keys() {
            let (first, last) = pair(&gap?);
            if first <= newest && last >= oldest {
                page.gaps.push((LogTime::from_millis(first), LogTime::from_millis(last)));
            }
        }
        Ok(page)
    }

    /// Only rows that contain `name` are decoded, which takes most of the time.
    pub(super) fn find(
        &self,
        since: LogTime,
        name: &[u8],
        wanted: &HistoryFilter,
    ) -> Result<Option<HistoryEntry>, Error> {
        for row in self.ended.containing(key(since, None), name) {
            let row = row?;
            let details = MoreFields::decode(&*row).unwrap_or_default().details;
            if let Some(ended) = decode(&row).filter(|ended| wanted(ended, &details)) {
                return Ok(Some((ended, details)));
            }
        }
        Ok(None)
    }

    pub(super) fn audit(&self, before: u64, limit: usize) -> Result<AuditPage, Error> {
        let rows = self.audit.range(..two(before, 0)).rev();
        let mut failed = None;
        let records = rows.map_while(|row| row.map_err(|error| failed = Some(error)).ok());
        let page = AuditPage::take(records.filter_map(|(_, row)| decode_action(&row)), limit);
        failed.map_or(Ok(page), Err)
    }
}

fn decode_action(row: &IVec) -> Option<AuditRecord> {
    AuditRecord::from_wire(v1::AuditRecord::decode(&**row).ok()?).ok()
}

/// None for a row that another version of this program has written and this one cannot decode.
fn decode(row: &[u8]) -> Option<EndedTransaction> {
    EndedTransaction::from_wire(v1::EndedTransaction::decode(row).ok()?).ok()
}

fn matches(query: &HistoryQuery, transaction: &EndedTransaction) -> bool {
    query.resource.as_ref().is_none_or(|resource| transaction.resources.contains(resource))
        && query.session.as_ref().is_none_or(|session| transaction.session.as_ref() == Some(session))
        && query.outcome.is_none_or(|outcome| transaction.outcome == outcome)
        && (!query.sagas || transaction.is_saga)
        && query.text.as_ref().is_none_or(|text| contains(transaction, &text.to_lowercase(), query.skips_reason_texts))
}

/// Whether its id, key or reason contains `text`, which is in lower case.
fn contains(transaction: &EndedTransaction, text: &str, skips_reason_text: bool) -> bool {
    let reason = transaction.reason.as_ref();
    let reason_text = reason.filter(|_| !skips_reason_text).map(|reason| reason.text.as_str());
    let reason = reason_text.into_iter().chain(reason.map(|reason| reason.source_code.as_str()));
    let key = transaction.key.as_ref().map(Key::as_str);
    transaction.xid.to_string().contains(text)
        || key.into_iter().chain(reason).any(|part| part.to_lowercase().contains(text))
}

fn key(at: LogTime, xid: Option<Xid>) -> RowKey {
    let mut key = RowKey::default();
    key[..8].copy_from_slice(&at.as_millis().to_be_bytes());
    key[8..].copy_from_slice(&xid.map_or([0; 16], |xid| *xid.as_bytes()));
    key
}

fn two(first: u64, second: u64) -> [u8; 16] {
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

/// The first two numbers in `bytes`, 0 for a missing one.
fn pair(bytes: &[u8]) -> (u64, u64) {
    let number = |from: usize| {
        let bytes = bytes.get(from..from + 8).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, u64::from_be_bytes)
    };
    (number(0), number(8))
}

#[cfg(test)]
pub(super) mod tests;
