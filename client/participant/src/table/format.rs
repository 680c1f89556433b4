//! The formats of a branch table, and the migration between them.

/// The format of the tables.
pub(crate) const FORMAT: i64 = 2;

/// Has no column `result`.
pub(crate) const FIRST_FORMAT: i64 = 1;

pub(crate) fn is_known_format(format: i64) -> bool {
    (FIRST_FORMAT..=FORMAT).contains(&format)
}

/// What to do about tables of an unknown format.
pub(crate) fn advise(found: i64, known: i64) -> &'static str {
    if found > known { "run a newer program" } else { "no release writes it, so check the row of verdict_stamp" }
}

/// The statements that a table of [`FIRST_FORMAT`] still needs. The format is set last, so an interrupted migration is
/// repeated. `schema` is quoted.
pub(crate) fn migration(schema: &str, bytes_type: &str, has_result_column: bool) -> Vec<String> {
    let add = format!("ALTER TABLE {schema}.verdict_branch ADD COLUMN result {bytes_type}");
    let set = format!("UPDATE {schema}.verdict_stamp SET format = {FORMAT} WHERE id = 1 AND format = {FIRST_FORMAT}");
    if has_result_column { vec![set] } else { vec![add, set] }
}
