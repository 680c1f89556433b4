CREATE TABLE IF NOT EXISTS verdict_branch (
    xid           bytea    NOT NULL CHECK (length(xid) = 16),
    number        bigint   NOT NULL,
    state         smallint NOT NULL,
    payload       bytea    NOT NULL,
    reason        text,
    source_code   text,
    retryable     boolean,
    keep_until_ms bigint   NOT NULL,
    PRIMARY KEY (xid, number)
);
CREATE INDEX IF NOT EXISTS verdict_branch_in_doubt ON verdict_branch (xid, number) WHERE state = 0;
CREATE TABLE IF NOT EXISTS verdict_stamp (
    id          integer PRIMARY KEY CHECK (id = 1),
    format      bigint  NOT NULL,
    cluster     bytea,
    incarnation bigint  NOT NULL
);
INSERT INTO verdict_stamp VALUES (1, 1, NULL, 0) ON CONFLICT DO NOTHING;
CREATE TABLE IF NOT EXISTS verdict_horizon (
    id         integer PRIMARY KEY CHECK (id = 1),
    horizon_ms bigint  NOT NULL
);
INSERT INTO verdict_horizon VALUES (1, 0) ON CONFLICT DO NOTHING;
