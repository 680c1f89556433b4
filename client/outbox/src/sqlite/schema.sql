CREATE TABLE IF NOT EXISTS verdict_outbox (
    seq INTEGER PRIMARY KEY AUTOINCREMENT,
    lane INTEGER NOT NULL DEFAULT 0,
    id TEXT NOT NULL,
    topic TEXT NOT NULL,
    key TEXT NOT NULL,
    version INTEGER,
    payload BLOB NOT NULL,
    headers TEXT NOT NULL DEFAULT '{}',
    xid BLOB,
    at INTEGER NOT NULL -- microseconds since 1970
);

CREATE TABLE IF NOT EXISTS verdict_relay (
    lane INTEGER PRIMARY KEY,
    n INTEGER NOT NULL DEFAULT 0,
    source TEXT NOT NULL,
    position INTEGER NOT NULL DEFAULT 0,
    batch TEXT NOT NULL DEFAULT '',
    holder TEXT NOT NULL DEFAULT '',
    moved_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
);

CREATE TABLE IF NOT EXISTS verdict_parked (
    seq INTEGER PRIMARY KEY,
    lane INTEGER NOT NULL,
    id TEXT NOT NULL,
    topic TEXT NOT NULL,
    key TEXT NOT NULL,
    version INTEGER,
    payload BLOB NOT NULL,
    headers TEXT NOT NULL,
    xid BLOB,
    at INTEGER NOT NULL,
    reason TEXT NOT NULL,
    redrive INTEGER NOT NULL DEFAULT 0,
    parked_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
);

-- Events that an operator has discarded with a reason.
CREATE TABLE IF NOT EXISTS verdict_discarded (
    n INTEGER PRIMARY KEY,
    id TEXT NOT NULL,
    topic TEXT NOT NULL,
    event_key TEXT NOT NULL,
    refusal TEXT NOT NULL,
    reason TEXT NOT NULL,
    discarded_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
);

-- Inboxes. Times are microseconds since 1970. First: the messages that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox (
    consumer TEXT NOT NULL,
    id TEXT NOT NULL,
    written_at INTEGER NOT NULL,
    -- 0 while an effect outside the database is not known to have happened.
    finished INTEGER NOT NULL,
    PRIMARY KEY (consumer, id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS verdict_inbox_age ON verdict_inbox (consumer, written_at);

-- The latest version of each key that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox_key (
    consumer TEXT NOT NULL,
    event_key TEXT NOT NULL,
    version INTEGER NOT NULL,
    PRIMARY KEY (consumer, event_key)
) WITHOUT ROWID;

-- Up to where a consumer has applied a log.
CREATE TABLE IF NOT EXISTS verdict_inbox_log (
    consumer TEXT NOT NULL,
    log TEXT NOT NULL,
    position INTEGER NOT NULL,
    PRIMARY KEY (consumer, log)
) WITHOUT ROWID;

-- Messages that a consumer has set aside.
CREATE TABLE IF NOT EXISTS verdict_inbox_parked (
    consumer TEXT NOT NULL,
    id TEXT NOT NULL,
    event_key TEXT NOT NULL,
    -- The version if apply_order is 2. Otherwise it counts the parked messages of the key.
    place INTEGER NOT NULL,
    -- 0 any, 1 as they arrive, 2 by version.
    apply_order INTEGER NOT NULL,
    topic TEXT NOT NULL,
    payload BLOB NOT NULL,
    headers TEXT NOT NULL,
    reason TEXT NOT NULL,
    released INTEGER NOT NULL,
    parked_at INTEGER NOT NULL,
    PRIMARY KEY (consumer, id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS verdict_inbox_parked_key ON verdict_inbox_parked (consumer, event_key, place);
