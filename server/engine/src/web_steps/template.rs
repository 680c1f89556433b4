//! Texts with placeholders, such as `order {$payload/id}`. A value is never searched for further ones.

use std::{fmt, mem};

use verdict_protocol::BranchNumber;

/// Where a value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Payload,
    OwnResult,
    Step(BranchNumber),
    Key {
        of_undo: bool,
    },
    Xid,
    Number,
    /// Of the action's reply.
    Header,
}

const NAMES: [&str; 9] =
    ["$payload", "$result", "$key", "$action_key", "$undo_key", "$xid", "$step", "$location", "$header"];

/// The path and query to which the header `Location` points. No header has this name.
pub(super) const LOCATION: &str = ":location";

#[derive(Clone, Debug)]
pub(super) struct Placeholder {
    pub(super) source: Source,
    pub(super) path: String,
    written: String,
}

/// Returns the JSON of a value.
pub(super) type Values<'a> = &'a dyn Fn(&Placeholder) -> Option<String>;

/// Its debug output has no text, which may be a secret.
#[derive(Clone)]
pub struct Template {
    /// Each text stands before its placeholder.
    parts: Vec<(String, Placeholder)>,
    end: String,
}

impl Placeholder {
    fn parse(written: &str) -> Result<Self, String> {
        let (source, path) = match written.split_once('/').unwrap_or((written, "")) {
            ("$payload", path) => (Source::Payload, path),
            ("$key" | "$action_key", "") => (Source::Key { of_undo: false }, ""),
            ("$undo_key", "") => (Source::Key { of_undo: true }, ""),
            ("$xid", "") => (Source::Xid, ""),
            ("$step", "") => (Source::Number, ""),
            ("$location", "") => (Source::Header, LOCATION),
            ("$header", name) if http::HeaderName::try_from(name).is_ok() => (Source::Header, name),
            ("$header", _) => return Err("write {$header/NAME}".to_owned()),
            ("$result", rest) => {
                let (step, path) = rest.split_once('/').unwrap_or((rest, ""));
                let hint = "write {$result/1/id} for the result of step 1, or {id} for the step's own";
                (Source::Step(step.parse().map_err(|_| hint)?), path)
            }
            (name, _) if NAMES.contains(&&*name.to_lowercase()) => {
                return Err(format!("{{{written}}} is no placeholder: check its case and its path"));
            }
            _ => (Source::OwnResult, written),
        };
        Ok(Self { source, path: path.to_owned(), written: written.to_owned() })
    }

    pub(super) fn json(&self, values: Values<'_>) -> Result<String, String> {
        values(self).ok_or_else(|| format!("there is no value at {self}"))
    }
}

impl Template {
    /// `{{` and `}}` stand for braces.
    ///
    /// # Errors
    /// A hint for people.
    pub fn parse(mut rest: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut text = String::new();
        while let Some(at) = rest.find(['{', '}']) {
            let (brace, after) = rest[at..].split_at(1);
            text.push_str(&rest[..at]);
            if let Some(after) = after.strip_prefix(brace) {
                text.push_str(brace);
                rest = after;
                continue;
            }
            let written;
            (written, rest) = after.split_once('}').filter(|_| brace == "{").ok_or("a placeholder lacks its { or }")?;
            parts.push((mem::take(&mut text), Placeholder::parse(written)?));
        }
        Ok(Self { parts, end: text + rest })
    }

    #[must_use]
    pub fn uses_own_result(&self) -> bool {
        self.placeholders().any(|placeholder| matches!(placeholder.source, Source::OwnResult | Source::Header))
    }

    /// Whether it has `{$key}`, which in an undo could mean either key.
    #[must_use]
    pub fn has_bare_key(&self) -> bool {
        self.placeholders().any(|placeholder| placeholder.written == "$key")
    }

    /// Whether its only placeholder stands at its end.
    pub(super) fn ends_at_first_placeholder(&self) -> bool {
        self.parts.len() == 1 && self.end.is_empty()
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.parts.iter().map(|(_, placeholder)| placeholder)
    }

    /// Whether it is a URL whose path begins with `{$location}`.
    pub(super) fn starts_at_location(&self) -> bool {
        self.parts.first().is_some_and(|(text, it)| it.written == "$location" && text.matches('/').count() == 2)
    }

    /// With `x` for each value.
    #[must_use]
    pub fn sample(&self) -> String {
        let value = |placeholder: &Placeholder| if placeholder.written == "$location" { "/x" } else { "x" };
        self.parts.iter().flat_map(|(text, it)| [text, value(it)]).chain([self.end.as_str()]).collect()
    }

    pub(super) fn before_placeholders(&self) -> Option<&str> {
        self.parts.first().map(|(text, _)| text.as_str())
    }

    /// `encode` returns None for a value that cannot stand in this place.
    pub(super) fn fill(
        &self,
        values: Values<'_>,
        mut encode: impl FnMut(String) -> Option<String>,
    ) -> Result<String, String> {
        let mut filled = String::new();
        for (text, placeholder) in &self.parts {
            let value = as_text(&placeholder.json(values)?).and_then(&mut encode);
            filled.push_str(text);
            filled.push_str(&value.ok_or_else(|| format!("there is no usable text or number at {placeholder}"))?);
        }
        Ok(filled + &self.end)
    }

    /// A string, but a placeholder that stands alone keeps the type of its value.
    pub(super) fn json(&self, values: Values<'_>) -> Result<String, String> {
        match &self.parts[..] {
            [(text, placeholder)] if text.is_empty() && self.end.is_empty() => placeholder.json(values),
            _ => Ok(serde_json::Value::from(self.fill(values, Some)?).to_string()),
        }
    }
}

/// The text of a JSON string, number or boolean.
pub(super) fn as_text(json: &str) -> Option<String> {
    match json.as_bytes().first()? {
        b'"' => serde_json::from_str(json).ok(),
        b'{' | b'[' | b'n' => None,
        _ => Some(json.to_owned()),
    }
}

impl fmt::Display for Placeholder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.written)
    }
}

impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Template").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use serde_json::json;

    use super::*;

    #[test]
    fn texts_and_values_stay_as_they_are() {
        let (mut random, pieces) = (StdRng::seed_from_u64(1), ["{", "}", "$key", "$result/", "1", "\"", "\\", "é"]);
        let mut draw = || (0..random.random_range(1..6)).map(|_| pieces[random.random_range(0..8)]).collect::<String>();
        for _ in 0..2_000 {
            let (text, value) = (draw(), draw());
            let escaped = text.replace('{', "{{").replace('}', "}}");
            let template = Template::parse(&format!("{escaped}{{id}}{escaped}")).unwrap();
            let filled = template.json(&|_| Some(json!(value).to_string())).unwrap();
            assert_eq!(filled, json!(format!("{text}{value}{text}")).to_string());
            assert!(Template::parse(&text).is_ok() || text.contains(['{', '}']));
        }
    }
}
