//! Configuration keys and commands as release 0.1.0 spelled them. They are translated before anything else reads them, so
//! no help text or error message offers them.

use std::ffi::OsString;

use toml::{Table, Value};

/// By table, the times that were also a number of milliseconds, in a key that ends with `_ms`.
const TIMES: [(&str, &[&str]); 3] = [
    ("timeouts", &["vote", "max_vote", "transaction", "grace", "settle_grace", "least_vote"]),
    ("log", &["heartbeat", "election_min", "election_max"]),
    ("retention", &["outcomes", "lifetime", "longest_lifetime", "skew", "keys"]),
];
const DATABASE_TIMES: &[&str] = &["sweep", "settle_after"];

/// Translates the keys of a node's configuration. Returns the present name of each translated key, with its value. An error
/// is a key and its problem.
pub fn translate_keys(config: &mut Table) -> Result<Vec<(String, String)>, (String, String)> {
    let mut translated = Vec::new();
    let mut translate = |path: &str, table: Option<&mut Value>, keys: &[&str]| {
        let Some(Value::Table(table)) = table else { return Ok(()) };
        for key in keys {
            let refuse = |problem| Err((format!("{path}.{key}_ms"), problem));
            let time = match table.remove(&format!("{key}_ms")) {
                None => continue,
                Some(_) if table.contains_key(*key) => {
                    return refuse(format!("{path}.{key} is set too: keep only that"));
                }
                Some(Value::Integer(millis @ 0..)) => format!("{millis}ms"),
                Some(_) => return refuse(format!("must be a whole number of milliseconds, or write {key} = \"5s\"")),
            };
            table.insert((*key).to_owned(), time.as_str().into());
            translated.push((format!("{path}.{key}"), time));
        }
        Ok(())
    };
    for (table, keys) in TIMES {
        translate(table, config.get_mut(table), keys)?;
    }
    for (name, database) in config.get_mut("databases").and_then(Value::as_table_mut).into_iter().flatten() {
        translate(&format!("databases.{name}"), Some(database), DATABASE_TIMES)?;
    }
    Ok(translated)
}

/// Translates `verdict participant --kind …` into `verdict participant run --kind …`.
pub fn translate_arguments(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let word = |place: usize| arguments.get(place).and_then(|word| word.to_str()).unwrap_or_default();
    if word(1) == "participant" && word(2).starts_with("--") && word(2) != "--help" {
        arguments.insert(2, "run".into());
    }
    arguments
}
