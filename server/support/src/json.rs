//! Reads JSON that a person has written.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use verdict_types::decode_text;

/// Enough for 4,096 branches. A value can take a hundred times as much memory as text.
const MAX_VALUES: usize = 20_000;
/// The limit of the parser.
const MAX_DEPTH: usize = 127;

/// Parses an object, which may follow a byte-order mark. An empty text is an empty object, and null means absent. An error
/// names the field.
pub fn parse_object<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let text = decode_text(bytes).map_err(|error| error.to_string())?;
    let bytes = text.as_bytes();
    let values = count_values(bytes);
    if values > MAX_VALUES {
        return Err(format!("the JSON has about {values} values, at most {MAX_VALUES} are taken: split the list"));
    }
    // A list would be taken for the values of the keys in their order.
    let object: Map<String, Value> =
        if bytes.is_empty() { Map::new() } else { serde_json::from_slice(bytes).map_err(|error| explain(&error))? };
    let mut object = Value::Object(object);
    remove_nulls(&mut object);
    serde_path_to_error::deserialize(&object).map_err(|error| {
        let problem = error.inner().to_string();
        let has_path = error.path().iter().next().is_some();
        let field = if has_path { Some(error.path().to_string()) } else { find_field::<T>(&object, &problem) };
        field.map_or_else(|| problem.clone(), |field| format!("{field}: {problem}"))
    })
}

/// As [`parse_object`], and a `RawValue` keeps its text. The optional fields of `T` must be options.
pub fn parse_exact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    parse_object::<T>(bytes)?;
    let text = decode_text(bytes).map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

fn explain(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.replace("recursion limit exceeded", &format!("the JSON nests deeper than {MAX_DEPTH} levels"))
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Counts the commas and opening brackets outside of strings: each value but the first follows one.
fn count_values(bytes: &[u8]) -> usize {
    let mut in_string = false;
    let mut is_escaped = false;
    let mut count = 0;
    for byte in bytes {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Errors in flattened structs have no path. Their field is the one that has the same problem by itself.
fn find_field<T: DeserializeOwned>(object: &Value, problem: &str) -> Option<String> {
    let has_problem = |fields: Map<String, Value>| {
        serde_json::from_value::<T>(Value::Object(fields)).is_err_and(|error| error.to_string() == problem)
    };
    if has_problem(Map::new()) {
        return None;
    }
    let mut fields = object.as_object()?.iter();
    fields.find_map(|(key, value)| has_problem(Map::from_iter([(key.clone(), value.clone())])).then(|| key.clone()))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn no_text_hides_a_value_or_counts_as_one() {
        let mut random = StdRng::seed_from_u64(1);
        for length in 1..200 {
            let mut text =
                || (0..6).map(|_| ['"', '\\', ',', '[', '{', 'é'][random.random_range(0..6)]).collect::<String>();
            let list = Value::from_iter((0..length).map(|_| text()));
            assert_eq!(count_values(list.to_string().as_bytes()), length, "{list}");
        }
    }
}
