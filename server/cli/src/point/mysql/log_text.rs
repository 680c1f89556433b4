//! Recognizes events in the SQL that `mysqlbinlog` and `mariadb-binlog` print, line by line.

use std::{collections::BTreeMap, fmt};

use verdict_protocol::{ClusterId, ResourceName};

pub(super) const DELIMITER: &str = "/*!*/;";
const GTID_SETTINGS: [&str; 3] = ["@@session.gtid_domain_id=", "@@session.server_id=", "@@session.gtid_seq_no="];
/// The format of Verdict's XA names.
const FORMAT: i64 = 0x5652_4454;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct XaName {
    pub(super) gtrid: Vec<u8>,
    pub(super) bqual: Vec<u8>,
    format: i64,
}

impl XaName {
    fn parse(text: &str) -> Option<Self> {
        let (gtrid, rest) = text.strip_prefix("X'")?.split_once("',X'")?;
        let (bqual, format) = rest.split_once("',")?;
        Some(Self { gtrid: hex::decode(gtrid).ok()?, bqual: hex::decode(bqual).ok()?, format: format.parse().ok()? })
    }

    pub(super) fn belongs_to(&self, cluster: ClusterId, resource: &ResourceName) -> bool {
        self.format == FORMAT
            && self.gtrid.starts_with(&cluster.0)
            && self.bqual.get(4..) == Some(resource.as_str().as_bytes())
    }
}

impl fmt::Display for XaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "X'{}',X'{}',{}", hex::encode(&self.gtrid), hex::encode(&self.bqual), self.format)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    /// Rows of this table change. The name is quoted, and has its database.
    Rows(String),
    /// The server has to find some of those rows first.
    Search(String),
    /// The event has the steps that change a document, instead of their result.
    PartOfJson,
    /// A statement that may change data.
    Statement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The start of a file, with the id of the server that wrote it.
    File {
        server_id: u64,
    },
    /// A transaction, a branch, or the end of a branch begins. MySQL's program hides this with `--skip-gtids`.
    Group,
    /// MariaDB is told a part of the GTID that the group had.
    OldGtid,
    Change(Change),
    Commit,
    XaStart,
    XaEnd,
    XaPrepare(XaName),
    XaCommit(XaName),
    XaRollback(XaName),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Place {
    #[default]
    BetweenStatements,
    /// The session's settings come first, each on a line that ends with the delimiter.
    BeforeStatement,
    /// In an application's text, which may look like anything.
    InStatement,
}

#[derive(Debug, Default)]
pub(super) struct LogText {
    place: Place,
    /// By the numbers that events of rows have for them.
    tables: BTreeMap<String, String>,
    /// The offsets of the current event in its file.
    pub(super) start: u64,
    pub(super) end: u64,
    /// Such as `270103 18:14:33`.
    pub(super) time: String,
    /// Set at the end of a file that the server has closed for this one.
    pub(super) next_file: Option<String>,
}

impl LogText {
    pub(super) fn is_in_statement(&self) -> bool {
        self.place == Place::InStatement
    }

    /// `line` has no line break.
    pub(super) fn read(&mut self, line: &str) -> Option<Event> {
        match self.place {
            Place::InStatement if line == DELIMITER => {
                self.place = Place::BetweenStatements;
                None
            }
            Place::InStatement => None,
            Place::BeforeStatement if line.ends_with(DELIMITER) => None,
            Place::BeforeStatement => {
                self.place = Place::InStatement;
                let changes_nothing = ["BEGIN", "ROLLBACK"].contains(&line)
                    || ["SAVEPOINT ", "ROLLBACK TO "].iter().any(|start| line.starts_with(start));
                read_control(line).or((!changes_nothing).then_some(Event::Change(Change::Statement)))
            }
            Place::BetweenStatements => match line.strip_prefix('#') {
                Some(comment) => self.read_comment(comment),
                None if line.starts_with("/*") && GTID_SETTINGS.iter().any(|it| line.contains(it)) => {
                    Some(Event::OldGtid)
                }
                None => read_control(line.strip_suffix(DELIMITER).unwrap_or(line)),
            },
        }
    }

    fn read_comment(&mut self, comment: &str) -> Option<Event> {
        if let Some(offset) = comment.strip_prefix(" at ") {
            self.start = offset.parse().ok()?;
            return None;
        }
        // A header starts with its date. Other comments may quote an application.
        let (header, kind) =
            comment.split_once('\t').filter(|_| comment.starts_with(|it: char| it.is_ascii_digit()))?;
        let number_after = |name: &str| header.split_once(name)?.1.split_whitespace().next()?.parse().ok();
        self.end = number_after(" end_log_pos ")?;
        header.split_once(" server id ")?.0.clone_into(&mut self.time);
        let (kind, details) = kind.split_once([' ', '\t']).unwrap_or((kind, ""));
        match kind {
            "Start:" => Some(Event::File { server_id: number_after(" server id ")? }),
            "GTID" | "Anonymous_GTID" => Some(Event::Group),
            "Table_map:" => {
                let (table, rest) = details.rsplit_once(" mapped to number ")?;
                self.tables.insert(rest.split_whitespace().next()?.to_owned(), table.to_owned());
                Some(Event::Change(Change::Rows(table.to_owned())))
            }
            "Update_rows:" | "Delete_rows:" | "Update_compressed_rows:" | "Delete_compressed_rows:" => {
                let number = details.strip_prefix("table id ")?.split_whitespace().next()?;
                Some(Event::Change(Change::Search(self.tables.get(number)?.clone())))
            }
            "Update_rows_partial:" => Some(Event::Change(Change::PartOfJson)),
            "Rotate" => {
                self.next_file = details.split_whitespace().nth(1).map(str::to_owned);
                None
            }
            "Query" | "Query_compressed" | "Execute_load_query" => {
                self.place = Place::BeforeStatement;
                None
            }
            _ => None,
        }
    }
}

fn read_control(statement: &str) -> Option<Event> {
    if statement == "COMMIT" {
        return Some(Event::Commit);
    }
    match statement.strip_prefix("XA ")?.split_once(' ')? {
        ("START", _) => Some(Event::XaStart),
        ("END", _) => Some(Event::XaEnd),
        ("COMMIT", rest) if rest.ends_with(" ONE PHASE") => Some(Event::Commit),
        ("COMMIT", name) => XaName::parse(name).map(Event::XaCommit),
        ("PREPARE", name) => XaName::parse(name).map(Event::XaPrepare),
        ("ROLLBACK", name) => XaName::parse(name).map(Event::XaRollback),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    const QUERY: &str = "#270103 18:14:33 server id 1  end_log_pos 592 CRC32 0x52c89324 \tQuery\tthread_id=4";
    const PREPARE: &str = "#270103  8:14:33 server id 1  end_log_pos 630 CRC32 0xf150ea84 \tXID = X'61',X'62',7";

    #[test]
    fn the_text_of_an_application_is_never_an_event() {
        let traps = [QUERY, PREPARE, "# at 9", "XA COMMIT X'61',X'62',7", "COMMIT/*!*/;", "SAVEPOINT a", "", "é"];
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..1_000 {
            let mut draw_text = || [(); 4].map(|()| traps[random.random_range(..traps.len())]);
            let (quoted, written) = (draw_text().join("\n#Q> "), draw_text().join("\n"));
            let name = XaName { gtrid: random.random::<[u8; 3]>().into(), bqual: Vec::new(), format: random.random() };
            let printed = format!(
                "XA START {name}/*!*/;\n#Q> {quoted}\n{QUERY}\nuse `d`/*!*/;\nINSERT INTO t VALUES ('\n{written}')\n/*!*/;\n\
                 {QUERY}\nXA END {name}\n/*!*/;\n# at 592\n{PREPARE}\nXA PREPARE {name}\n/*!*/;"
            );
            let mut text = LogText::default();
            let events: Vec<Event> = printed.lines().filter_map(|line| text.read(line)).collect();
            let expected = [Event::XaStart, Event::Change(Change::Statement), Event::XaEnd, Event::XaPrepare(name)];
            assert_eq!(events, expected, "{printed}");
            assert_eq!((text.start, text.end), (592, 630));
        }
    }
}
