//! The statements of writers and consumers in MariaDB and MySQL.

/// The number of lanes. Within an INSERT, or at SERIALIZABLE, this read would lock the relay's row, and a branch in doubt
/// would stop the lane. MariaDB and MySQL name the variable differently.
pub const CURRENT_LANES: &str = "SELECT lane + 1 FROM verdict_relay \
                             WHERE /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ <> 'SERIALIZABLE' \
                             ORDER BY lane DESC, n DESC LIMIT 1";

/// To a table, and to a column.
pub const ACCESS_DENIED: [u16; 2] = [1142, 1143];

/// The server's error for a table that does not exist.
pub const NO_SUCH_TABLE: u16 = 1146;

pub const INSERT_EVENT: &str = "INSERT INTO verdict_outbox (lane, id, topic, `key`, version, payload, headers, xid) \
    VALUES (?, ?, ?, ?, ?, ?, ?, ?)";

pub const COUNT_LANES: &str = "SELECT COUNT(DISTINCT lane) FROM verdict_relay";

/// The server's error for a row that exists.
pub const DUPLICATE_ENTRY: u16 = 1062;

pub const LOCK_EXISTING_KEY: &str = "ON DUPLICATE KEY UPDATE version = version";

/// Fails outside of a transaction, where the savepoint is gone at once. In one it changes nothing.
pub const PROBE_TRANSACTION: &str = "SAVEPOINT verdict_probe; RELEASE SAVEPOINT verdict_probe";
/// The drivers have no error for a text of ours, so the server raises it.
pub const REFUSE_AUTOCOMMIT: &str = "SIGNAL SQLSTATE '25000' \
    SET MESSAGE_TEXT = 'an outbox or inbox needs an open transaction: begin one on this connection'";
