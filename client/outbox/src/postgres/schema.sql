CREATE TABLE IF NOT EXISTS verdict_outbox (
    lane smallint NOT NULL DEFAULT 0,
    -- Before seq: the transaction must have its id before the event has its number.
    tx xid8 NOT NULL DEFAULT pg_current_xact_id(),
    seq bigint GENERATED ALWAYS AS IDENTITY,
    id uuid NOT NULL DEFAULT gen_random_uuid(),
    topic text NOT NULL,
    key text NOT NULL,
    version bigint,
    payload bytea NOT NULL,
    headers text NOT NULL DEFAULT '{}',
    xid bytea,
    at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (lane, seq)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE INDEX IF NOT EXISTS verdict_outbox_tx ON verdict_outbox (lane, tx);

-- One row a lane. Its number n grows with each change and is in the key, so that no change walks over old versions of the
-- row that an open snapshot keeps.
CREATE TABLE IF NOT EXISTS verdict_relay (
    lane smallint NOT NULL,
    n bigint NOT NULL,
    source uuid NOT NULL DEFAULT gen_random_uuid(),
    position bigint NOT NULL DEFAULT 0,
    batch text NOT NULL DEFAULT '',
    holder text NOT NULL DEFAULT '',
    moved_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (lane, n)
);

CREATE TABLE IF NOT EXISTS verdict_parked (
    lane smallint NOT NULL,
    seq bigint NOT NULL,
    id uuid NOT NULL,
    topic text NOT NULL,
    key text NOT NULL,
    version bigint,
    payload bytea NOT NULL,
    headers text NOT NULL,
    xid bytea,
    at timestamptz NOT NULL,
    reason text NOT NULL,
    redrive boolean NOT NULL DEFAULT false,
    parked_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (lane, seq)
);

-- Events that an operator has discarded with a reason.
CREATE TABLE IF NOT EXISTS verdict_discarded (
    n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    id text NOT NULL,
    topic text NOT NULL,
    event_key text NOT NULL,
    refusal text NOT NULL,
    reason text NOT NULL,
    discarded_at timestamptz NOT NULL DEFAULT now()
);

-- Inboxes. Times are microseconds since 1970. First: the messages that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox (
    consumer text NOT NULL,
    id text NOT NULL,
    written_at bigint NOT NULL,
    -- 0 while an effect outside the database is not known to have happened.
    finished bigint NOT NULL,
    PRIMARY KEY (consumer, id)
);
CREATE INDEX IF NOT EXISTS verdict_inbox_age ON verdict_inbox (consumer, written_at);

-- The latest version of each key that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox_key (
    consumer text NOT NULL,
    event_key text NOT NULL,
    version bigint NOT NULL,
    PRIMARY KEY (consumer, event_key)
);

-- Up to where a consumer has applied a log.
CREATE TABLE IF NOT EXISTS verdict_inbox_log (
    consumer text NOT NULL,
    log text NOT NULL,
    position bigint NOT NULL,
    PRIMARY KEY (consumer, log)
);

-- Messages that a consumer has set aside.
CREATE TABLE IF NOT EXISTS verdict_inbox_parked (
    consumer text NOT NULL,
    id text NOT NULL,
    event_key text NOT NULL,
    -- The version if apply_order is 2. Otherwise it counts the parked messages of the key.
    place bigint NOT NULL,
    -- 0 any, 1 as they arrive, 2 by version.
    apply_order bigint NOT NULL,
    topic text NOT NULL,
    payload bytea NOT NULL,
    headers text NOT NULL,
    reason text NOT NULL,
    released bigint NOT NULL,
    parked_at bigint NOT NULL,
    PRIMARY KEY (consumer, id)
);
CREATE INDEX IF NOT EXISTS verdict_inbox_parked_key ON verdict_inbox_parked (consumer, event_key, place);
