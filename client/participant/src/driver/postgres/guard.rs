//! The guard makes a COMMIT among the application's statements fail and roll back.
//!
//! It is a cursor, and so takes the transaction's snapshot. SET TRANSACTION and LOCK have to come before it.

/// COMMIT runs the query of this cursor, which fails.
pub(crate) const DECLARE: &str = "DECLARE verdict_guard CURSOR WITH HOLD FOR \
    SELECT current_setting('the application must not end the transaction: remove its COMMIT')";
pub(super) const LATE_SETTING: &str = "SET TRANSACTION cannot follow the guard against COMMIT: pass it to enlist_with";
const CLOSE: &str = "CLOSE verdict_guard; ";
/// Above READ COMMITTED, the work would miss what was committed while it waited for LOCK.
const REFUSE_LATE_LOCK: &str = "SELECT current_setting( \
    'a branch with the guard cannot lock a table before its snapshot: pass LOCK to enlist_with') \
    FROM pg_lock_status() WHERE current_setting('transaction_isolation') !~ '^read' AND pid = pg_backend_pid() \
    AND relation >= 16384 AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'); ";

/// The guard of one branch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Guard {
    pub(crate) is_declared: bool,
    /// Whether the application has had its LOCK before the guard.
    has_locked: bool,
    /// Whether the branch is known to run at READ COMMITTED. It then skips the search for a late LOCK, which is slow to plan.
    is_read_committed: bool,
}

impl Guard {
    /// For a block that has begun at this isolation level.
    pub(super) fn at_level(level: &str) -> Self {
        Self { is_read_committed: level == "read committed", ..Self::default() }
    }

    /// Records statements that run before the guard.
    pub(crate) fn notice(&mut self, statements: &str) {
        // Any of them may set the level.
        self.is_read_committed &= statements.is_empty();
        self.has_locked |= verbs(statements).any(|verb| verb.eq_ignore_ascii_case("LOCK"));
    }

    /// The statements that lift it, with a semicolon. They return no rows.
    pub(super) fn close(self) -> String {
        match self {
            Self { is_declared: false, .. } => String::new(),
            Self { has_locked: true, .. } | Self { is_read_committed: true, .. } => CLOSE.to_owned(),
            Self { has_locked: false, is_read_committed: false, .. } => format!("{REFUSE_LATE_LOCK}{CLOSE}"),
        }
    }
}

/// The start of the text that has only SET and LOCK, which neither commit nor take a snapshot.
pub(crate) fn setup_of(text: &str) -> &str {
    let is_setup =
        |statements| verbs(statements).all(|it| it.eq_ignore_ascii_case("SET") || it.eq_ignore_ascii_case("LOCK"));
    if is_setup(text) {
        return text;
    }
    // After a quote or a comment, a semicolon may end no statement.
    let is_plain = |statement: &str| !statement.contains(['\'', '"', '$', '-', '/']);
    let length = text.split_inclusive(';').take_while(|it| is_setup(it) && is_plain(it)).map(str::len).sum();
    &text[..length]
}

/// A semicolon in a string adds a word, but never hides a statement.
fn verbs(statements: &str) -> impl Iterator<Item = &str> {
    statements.split(';').filter_map(|statement| statement.split_whitespace().next())
}
