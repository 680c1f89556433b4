//! JSON that is read once, so that the cost of finding a value does not depend on the length of the text.
//!
//! serde_json gives either a value's text or its members, and reading both at each level takes length times depth.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

/// All values of a text, each after its members. A flat list, so that deep nesting needs no deep stack.
#[derive(Debug)]
pub(super) struct JsonIndex<'a>(Vec<Value<'a>>);

#[derive(Debug)]
pub(super) struct Value<'a> {
    pub(super) text: &'a str,
    pub(super) members: Members,
}

/// Places in the index.
#[derive(Debug)]
pub(super) enum Members {
    /// Also for an object with a key that is no Unicode text.
    None,
    Items(Vec<usize>),
    /// Of equal keys, the last one counts.
    Fields(BTreeMap<String, usize>),
}

/// Puts JSON at paths of a text, and leaves all other bytes as they are. The last name of a path may be new.
pub(super) fn with_values(text: &[u8], values: &[(&str, String)]) -> Result<Bytes, String> {
    let text = if text.is_empty() { b"{}" } else { text };
    let json = str::from_utf8(text).ok().and_then(JsonIndex::parse).ok_or("a value can only be put into JSON")?;
    let whole = json.root().text;
    let offset = |part: &str| part.as_ptr().addr() - whole.as_ptr().addr();
    // Where each edit starts and ends, the name of a new field, and the value.
    let mut edits = Vec::new();
    for (path, value) in values {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        edits.push(match (json.find(path), json.find(parent).filter(|it| it.starts_with('{'))) {
            (Some(old), _) => (offset(old), offset(old) + old.len(), None, value),
            (None, Some(object)) => {
                (offset(object) + object.len() - 1, offset(object) + object.len() - 1, Some(name), value)
            }
            (None, None) => return Err(format!("there is no object that could hold {path:?}")),
        });
    }
    edits.sort();
    if edits.windows(2).any(|pair| pair[1].0 < pair[0].1 || (pair[0].0, pair[0].2) == (pair[1].0, pair[1].2)) {
        return Err("two values have the same place".to_owned());
    }
    let mut edited = String::new();
    let mut copied = 0;
    for (start, end, name, value) in edits {
        edited.push_str(&whole[copied..start]);
        let comma = if edited.trim_end().ends_with('{') { "" } else { "," };
        edited.extend(name.map(|name| format!("{comma}{}:", serde_json::Value::from(name))));
        edited.push_str(value);
        copied = end;
    }
    Ok((edited + &whole[copied..]).into())
}

impl<'a> JsonIndex<'a> {
    /// None unless the text is JSON.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        // From here on the text is known to be valid.
        let text = serde_json::from_str::<&RawValue>(text).ok()?.get();
        let mut index = Self(Vec::new());
        let mut end = 0;
        // Where each open bracket is, and what has followed it.
        let mut open: Vec<(usize, Vec<usize>)> = Vec::new();
        while let Some(&byte) = text.as_bytes().get(end) {
            let at = end;
            end += token_length(&text.as_bytes()[at..]);
            let (start, members) = match byte {
                b'[' | b'{' => {
                    open.push((at, Vec::new()));
                    continue;
                }
                b']' => open.pop().map(|(start, items)| (start, Members::Items(items)))?,
                b'}' => open.pop().map(|(start, pairs)| (start, index.fields(&pairs)))?,
                byte if is_delimiter(byte) => continue,
                _ => (at, Members::None),
            };
            if let Some((_, members)) = open.last_mut() {
                members.push(index.0.len());
            }
            index.0.push(Value { text: &text[start..end], members });
        }
        Some(index)
    }

    fn fields(&self, pairs: &[usize]) -> Members {
        let field = |&[name, value]: &[usize; 2]| Some((serde_json::from_str(self.get(name).text).ok()?, value));
        let (pairs, _) = pairs.as_chunks();
        pairs.iter().map(field).collect::<Option<_>>().map_or(Members::None, Members::Fields)
    }

    pub(super) fn root(&self) -> &Value<'a> {
        self.get(self.0.len() - 1)
    }

    pub(super) fn get(&self, place: usize) -> &Value<'a> {
        &self.0[place]
    }

    /// The JSON at a path such as `items/0/id`.
    pub(super) fn find(&self, path: &str) -> Option<&'a str> {
        let found = path.split_terminator('/').try_fold(self.root(), |value, name| {
            let place = match &value.members {
                Members::None => None,
                Members::Items(items) => items.get(name.parse::<usize>().ok()?),
                Members::Fields(fields) => fields.get(name),
            };
            place.map(|place| self.get(*place))
        });
        found.map(|value| value.text)
    }
}

fn is_delimiter(byte: u8) -> bool {
    matches!(byte, b'[' | b']' | b'{' | b'}' | b',' | b':' | b' ' | b'\t' | b'\n' | b'\r')
}

fn token_length(json: &[u8]) -> usize {
    if json[0] != b'"' {
        return json.iter().position(|byte| is_delimiter(*byte)).unwrap_or(json.len()).max(1);
    }
    let mut at = 1;
    while json[at] != b'"' {
        at += if json[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn compare(index: &JsonIndex<'_>, value: &Value<'_>, expected: &RawValue) {
        assert_eq!(value.text, expected.get());
        let items = serde_json::from_str::<Vec<&RawValue>>(value.text);
        match (&value.members, items, serde_json::from_str::<BTreeMap<String, &RawValue>>(value.text)) {
            (Members::Items(ours), Ok(theirs), _) if ours.len() == theirs.len() => {
                ours.iter().zip(theirs).for_each(|(place, item)| compare(index, index.get(*place), item));
            }
            (Members::Fields(ours), _, Ok(theirs)) if ours.keys().eq(theirs.keys()) => {
                ours.iter().for_each(|(key, place)| compare(index, index.get(*place), theirs[key]));
            }
            (Members::None, Err(_), Err(_)) => {}
            other => panic!("{}: {other:?}", value.text),
        }
    }

    #[test]
    fn damaged_texts_are_read_as_serde_json_reads_them() {
        let sample =
            r#" {"a": [1.50e+3, -0, {"é\"": null}, [], "\\"], "b" : {"\ud83d\ude00": "]"},"\u0062":[true ,{}]} "#;
        let (mut random, letters, mut valid) = (StdRng::seed_from_u64(1), Vec::from_iter(sample.chars()), 0);
        for _ in 0..20_000 {
            let mut text = letters.clone();
            let [to, from] = [(); 2].map(|()| random.random_range(0..letters.len() - 6));
            text.splice(to..to + random.random_range(0..6), letters[from..from + random.random_range(0..6)].to_vec());
            let text = String::from_iter(text);
            let (ours, theirs) = (JsonIndex::parse(&text), serde_json::from_str::<&RawValue>(&text).ok());
            assert_eq!(ours.is_some(), theirs.is_some(), "{text}");
            if let Some((ours, theirs)) = ours.zip(theirs) {
                compare(&ours, ours.root(), theirs);
                valid += 1;
            }
        }
        assert!(valid > 1_000, "{valid}");
    }

    #[test]
    fn deep_nesting_needs_no_deep_stack() {
        let text = format!("{}7{}", "[".repeat(100_000), "]".repeat(100_000));
        assert_eq!(JsonIndex::parse(&text).unwrap().find(&"0/".repeat(100_000)), Some("7"));
    }
}
