//! Reads JSON that a person has written.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Parses an object, which may follow a byte-order mark. An empty text is an empty object. An error names the field.
pub(crate) fn parse_object<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    // A list would be taken for the values of the keys in their order.
    let object: Map<String, Value> =
        if bytes.is_empty() { Map::new() } else { serde_json::from_slice(bytes).map_err(|error| error.to_string())? };
    let object = Value::Object(object);
    serde_path_to_error::deserialize(&object).map_err(|error| {
        let problem = error.inner().to_string();
        let has_path = error.path().iter().next().is_some();
        let field = if has_path { Some(error.path().to_string()) } else { find_field::<T>(&object, &problem) };
        field.map_or_else(|| problem.clone(), |field| format!("{field}: {problem}"))
    })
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
