//! Values from the results of steps. The JSON is never converted, so numbers keep their digits.

use std::{
    borrow::Cow,
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use verdict_protocol::{NamedTexts, StepResult};

use super::json_index::{JsonIndex, Members, Value, with_values};

/// The only key of an object that stands for a value in an earlier result.
pub(super) const REFERENCE: &str = "$result";
pub(super) const MAX_DEPTH: usize = 64;
/// Limits the expanded payload: each reference can insert a whole result.
pub(super) const MAX_BODY: usize = 1 << 20;

/// Returns the JSON that stands for a step and a path.
type LookUp<'a> = &'a dyn Fn(u32, &str) -> Result<String, String>;

/// Returns a search for the JSON at a path such as `items/0/id`. The empty path is the whole result, as a string if it is
/// other text. The result is read once, by the first search.
pub(super) fn selector(result: &[u8]) -> impl Fn(&str) -> Option<String> {
    let read = LazyCell::new(|| {
        let Ok(Cow::Borrowed(text)) = verdict_types::decode_text(result) else { return None };
        Some(JsonIndex::parse(text).ok_or(text))
    });
    move |path| match read.as_ref()? {
        Ok(json) => json.find(path).map(str::to_owned),
        Err(text) => path.is_empty().then(|| serde_json::Value::from(*text).to_string()),
    }
}

/// The text of a payload, if it may have references.
pub(super) fn with_references(payload: &[u8]) -> Option<&str> {
    str::from_utf8(payload).ok().filter(|text| text.contains(REFERENCE))
}

/// Whether any object in the payload has the field `$result`.
pub(super) fn has_result_field(payload: &Bytes) -> bool {
    let Some(json) = with_references(payload).and_then(JsonIndex::parse) else { return false };
    let mut unvisited = vec![json.root()];
    while let Some(value) = unvisited.pop() {
        match &value.members {
            Members::Fields(fields) if fields.contains_key(REFERENCE) => return true,
            Members::Fields(fields) => unvisited.extend(fields.values().map(|member| json.get(*member))),
            Members::Items(items) => unvisited.extend(items.iter().map(|member| json.get(*member))),
            Members::None => {}
        }
    }
    false
}

fn among_results(results: &[StepResult]) -> impl Fn(u32, &str) -> Result<String, String> {
    let selectors: BTreeMap<_, _> = results.iter().map(|result| (result.number, selector(&result.value))).collect();
    move |step, path| {
        let select = selectors.get(&step);
        let select = select.ok_or_else(|| format!("step {step} is not before this one, or has returned nothing"))?;
        select(path).ok_or_else(|| format!("the result of step {step} has no JSON value at {path:?}"))
    }
}

/// Stands in for the results with `sample`.
fn among_steps(earlier: &BTreeSet<u32>, sample: String) -> impl Fn(u32, &str) -> Result<String, String> {
    move |step, _| match earlier.contains(&step) {
        true => Ok(sample.clone()),
        false => Err(format!("its payload refers to step {step}, which is not before it or has no result")),
    }
}

/// Replaces each `{"$result": "STEP/PATH"}` in a payload. A payload without any stays as it is.
pub(super) fn resolve(payload: &Bytes, results: &[StepResult]) -> Result<Bytes, String> {
    replace(payload, &among_results(results))
}

pub(crate) fn resolve_declared(
    payload: &Bytes,
    declared: &NamedTexts,
    results: &[StepResult],
) -> Result<Bytes, String> {
    insert(payload, declared, &among_results(results))
}

/// Finds the references that fail whatever the `earlier` steps return.
///
/// # Errors
/// Why the payload cannot be sent.
pub fn check_references(payload: &Bytes, earlier: &BTreeSet<u32>) -> Result<(), String> {
    replace(payload, &among_steps(earlier, String::new())).map(drop)
}

/// The same for declared ones. Returns the payload with a `$result` in the place of each.
pub(crate) fn check_declared(payload: &Bytes, declared: &NamedTexts, earlier: &BTreeSet<u32>) -> Result<Bytes, String> {
    insert(payload, declared, &among_steps(earlier, format!("{{\"{REFERENCE}\":1}}")))
}

fn insert(payload: &Bytes, declared: &NamedTexts, results: LookUp<'_>) -> Result<Bytes, String> {
    let mut values = Vec::new();
    let mut bytes = payload.len();
    for (to, source) in declared {
        let (step, path) = source.split_once('/').unwrap_or((source, ""));
        let value = results(step.parse().map_err(|_| "write the source of a reference as \"1/id\"")?, path)?;
        bytes += value.len();
        if bytes > MAX_BODY {
            return Err(format!("with its references the payload is longer than {MAX_BODY} bytes"));
        }
        values.push((to.as_str(), value));
    }
    if values.is_empty() { Ok(payload.clone()) } else { with_values(payload, &values) }
}

fn replace(payload: &Bytes, results: LookUp<'_>) -> Result<Bytes, String> {
    let Some(json) = with_references(payload).and_then(JsonIndex::parse) else { return Ok(payload.clone()) };
    let mut body = String::new();
    write(&json, json.root(), results, MAX_DEPTH, &mut body)?;
    Ok(body.into())
}

fn write(
    json: &JsonIndex<'_>,
    value: &Value<'_>,
    results: LookUp<'_>,
    depth: usize,
    body: &mut String,
) -> Result<(), String> {
    if depth == 0 || body.len() > MAX_BODY {
        return Err(format!(
            "with its references the payload is deeper than {MAX_DEPTH} or longer than {MAX_BODY} bytes"
        ));
    }
    let (brackets, members): ([char; 2], Vec<(Option<&str>, &usize)>) = match &value.members {
        Members::Fields(fields) if fields.contains_key(REFERENCE) => {
            let reference = (fields.len() == 1).then(|| json.get(fields[REFERENCE]).text);
            body.push_str(&follow(reference, results)?);
            return Ok(());
        }
        Members::Fields(fields) => (['{', '}'], fields.iter().map(|(key, value)| (Some(&**key), value)).collect()),
        Members::Items(items) => (['[', ']'], items.iter().map(|item| (None, item)).collect()),
        Members::None => {
            body.push_str(value.text);
            return Ok(());
        }
    };
    body.push(brackets[0]);
    for (place, (key, value)) in members.into_iter().enumerate() {
        body.push_str(if place > 0 { "," } else { "" });
        body.extend(key.map(|key| format!("{}:", serde_json::Value::from(key))));
        write(json, json.get(*value), results, depth - 1, body)?;
    }
    body.push(brackets[1]);
    Ok(())
}

/// Pass `None` for an object that has other keys besides `$result`.
fn follow(reference: Option<&str>, results: LookUp<'_>) -> Result<String, String> {
    let malformed = || format!("write a reference as {{\"{REFERENCE}\": \"1/id\"}}, without other keys");
    let text: String = reference.and_then(|text| serde_json::from_str(text).ok()).ok_or_else(malformed)?;
    let (step, path) = text.split_once('/').unwrap_or((&text, ""));
    results(step.parse().map_err(|_| malformed())?, path)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use serde_json::{Value, json};

    use super::*;

    fn resolved(payload: &str, result: &str) -> Result<String, String> {
        let results = [StepResult { number: 1, resource: "rooms".try_into().unwrap(), value: result.into() }];
        resolve(&payload.to_owned().into(), &results).map(|body| String::from_utf8(body.into()).unwrap())
    }

    #[test]
    fn numbers_keep_their_digits_and_other_payloads_their_bytes() {
        let result = r#"{"items": [{"id": 123456789012345678901234567890}]}"#;
        let body = resolved(r#"{"a": 10.10, "b": [{"$result": "1/items/0/id"}]}"#, result);
        assert_eq!(body.unwrap(), r#"{"a":10.10,"b":[123456789012345678901234567890]}"#);
        for payload in ["", r#"{ "b": 1e3, "a": "$" }"#, "no JSON with $result", r#""$result""#] {
            assert_eq!(resolved(payload, result).unwrap(), payload);
        }
        assert_eq!(resolved(r#"[{"$result": "1"}]"#, "a \"b\"").unwrap(), r#"["a \"b\""]"#);
    }

    #[test]
    fn a_reference_to_nothing_is_an_error() {
        let deep = format!("{}\"$result\"{}", "[".repeat(70), "]".repeat(70));
        for (payload, problem) in [
            (r#"{"$result": "2/id"}"#, "step 2 is not before"),
            (r#"{"$result": "1/name"}"#, "no JSON value at \"name\""),
            (r#"{"$result": "1/id/0"}"#, "no JSON value at"),
            (r#"{"$result": 1}"#, "write a reference"),
            (r#"{"$result": "1", "or": 2}"#, "write a reference"),
            (&deep, "deeper than"),
        ] {
            let error = resolved(payload, r#"{"id": 7}"#).unwrap_err();
            assert!(error.contains(problem), "{payload}: {error}");
        }
    }

    /// Returns JSON with references to `result`, and the same with `result` in their places.
    fn draw(random: &mut StdRng, result: &Value, depth: u32) -> (Value, Value) {
        let text: String = (0..3).map(|_| ['"', '\\', '/', '{', 'é', '\n'][random.random_range(0..6)]).collect();
        match random.random_range(0..if depth == 0 { 2 } else { 4 }) {
            0 => (json!({REFERENCE: "1"}), result.clone()),
            1 => (json!(text), json!(text)),
            kind => {
                let [(one, first), (other, second)] = [(); 2].map(|()| draw(random, result, depth - 1));
                let join = |one, other| if kind == 2 { json!([one, other]) } else { json!({&text: one, "z": other}) };
                (join(one, other), join(first, second))
            }
        }
    }

    #[test]
    fn declared_references_change_only_their_places() {
        let results = [StepResult { number: 1, resource: "rooms".try_into().unwrap(), value: "[7]".into() }];
        let fill = |payload: String, places: &[&str]| {
            let declared = places.iter().map(|to| ((*to).to_owned(), "1/0".to_owned())).collect();
            resolve_declared(&payload.into(), &declared, &results)
        };
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let (text, _) = draw(&mut random, &Value::Null, 3);
            let payload = format!(" {:#}", json!({"a": {}, "b": [text, text], "c": text}));
            let body = fill(payload, &["a/x", "b/1", "a/\"", "d"]).unwrap();
            let expected = json!({"a": {"x": 7, "\"": 7}, "b": [text, 7], "c": text, "d": 7});
            assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
        }
        for places in [&["a", "a/x"][..], &["x", "x"], &["a", "a"], &["x/y"], &["b/0"]] {
            assert!(fill(r#"{"a": {}, "b": []}"#.into(), places).is_err(), "{places:?}");
        }
    }

    #[test]
    fn references_are_replaced_anywhere_and_results_are_not_searched() {
        let (mut random, result) = (StdRng::seed_from_u64(1), json!([{REFERENCE: "1"}, null]));
        for _ in 0..500 {
            let (payload, expected) = draw(&mut random, &result, 4);
            assert_eq!(has_result_field(&payload.to_string().into()), payload != expected, "{payload}");
            let body = resolved(&payload.to_string(), &result.to_string()).unwrap();
            assert_eq!(serde_json::from_str::<Value>(&body).unwrap(), expected, "{payload}");
        }
    }
}
