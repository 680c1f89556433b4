CREATE TABLE IF NOT EXISTS verdict_outbox (
    lane SMALLINT NOT NULL DEFAULT 0,
    seq BIGINT NOT NULL AUTO_INCREMENT,
    id CHAR(36) CHARACTER SET ascii NOT NULL DEFAULT (uuid()),
    topic VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL,
    `key` VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    version BIGINT,
    payload LONGBLOB NOT NULL,
    headers TEXT CHARACTER SET utf8mb4 NOT NULL DEFAULT ('{}'),
    xid BINARY(16),
    at TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    PRIMARY KEY (lane, seq),
    KEY (seq)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS verdict_relay (
    lane SMALLINT NOT NULL,
    n BIGINT NOT NULL,
    source CHAR(36) CHARACTER SET ascii NOT NULL DEFAULT (uuid()),
    position BIGINT NOT NULL DEFAULT 0,
    batch TEXT CHARACTER SET ascii NOT NULL DEFAULT (''),
    holder VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL DEFAULT '',
    moved_at TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    PRIMARY KEY (lane, n)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS verdict_parked (
    lane SMALLINT NOT NULL,
    seq BIGINT NOT NULL,
    id CHAR(36) CHARACTER SET ascii NOT NULL,
    topic VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL,
    `key` VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    version BIGINT,
    payload LONGBLOB NOT NULL,
    headers TEXT CHARACTER SET utf8mb4 NOT NULL,
    xid BINARY(16),
    at TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    reason TEXT CHARACTER SET utf8mb4 NOT NULL,
    redrive BOOLEAN NOT NULL DEFAULT false,
    parked_at TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    PRIMARY KEY (lane, seq)
) ENGINE = InnoDB;

-- Inboxes. Times are microseconds since 1970. First: the messages that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox (
    consumer VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    id CHAR(36) CHARACTER SET ascii NOT NULL,
    written_at BIGINT NOT NULL,
    -- 0 while an effect outside the database is not known to have happened.
    finished BIGINT NOT NULL,
    PRIMARY KEY (consumer, id),
    KEY (consumer, written_at)
) ENGINE = InnoDB;

-- The latest version of each key that a consumer has applied.
CREATE TABLE IF NOT EXISTS verdict_inbox_key (
    consumer VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    version BIGINT NOT NULL,
    PRIMARY KEY (consumer, event_key)
) ENGINE = InnoDB;

-- Up to where a consumer has applied a log.
CREATE TABLE IF NOT EXISTS verdict_inbox_log (
    consumer VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    log VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    position BIGINT NOT NULL,
    PRIMARY KEY (consumer, log)
) ENGINE = InnoDB;

-- Messages that a consumer has set aside.
CREATE TABLE IF NOT EXISTS verdict_inbox_parked (
    consumer VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    id CHAR(36) CHARACTER SET ascii NOT NULL,
    event_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    -- The version if apply_order is 2. Otherwise it counts the parked messages of the key.
    place BIGINT NOT NULL,
    -- 0 any, 1 as they arrive, 2 by version.
    apply_order BIGINT NOT NULL,
    topic VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    payload LONGBLOB NOT NULL,
    headers LONGTEXT CHARACTER SET utf8mb4 NOT NULL,
    reason TEXT CHARACTER SET utf8mb4 NOT NULL,
    released BIGINT NOT NULL,
    parked_at BIGINT NOT NULL,
    PRIMARY KEY (consumer, id),
    KEY (consumer, event_key, place)
) ENGINE = InnoDB;
