//! One text for all ways to write a JSON value: sorted keys, no white space, the fewest escapes, and numbers as written.
//!
//! Stored digests depend on each byte of it, so it uses no library whose next version might read or write differently.

/// It bounds the stack, and how often a byte is moved.
const MAX_DEPTH: usize = 32;

/// None if the payload is not JSON, has a key twice in one object, or is nested too deeply.
pub(super) fn canonical_json(payload: &[u8]) -> Option<String> {
    let mut rewriter = Rewriter { rest: str::from_utf8(payload).ok()?, text: String::with_capacity(payload.len()) };
    rewriter.copy_value(MAX_DEPTH)?;
    rewriter.skip_space();
    rewriter.rest.is_empty().then_some(rewriter.text)
}

struct Rewriter<'a> {
    rest: &'a str,
    text: String,
}

impl Rewriter<'_> {
    fn skip_space(&mut self) {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\n', '\r']);
    }

    fn copy_bytes(&mut self, length: usize) {
        let (taken, rest) = self.rest.split_at(length);
        self.text.push_str(taken);
        self.rest = rest;
    }

    /// Copies the first of `tokens` that comes next.
    fn copy_any(&mut self, tokens: &[&str]) -> Option<()> {
        let token = tokens.iter().find(|token| self.rest.starts_with(**token))?;
        self.copy_bytes(token.len());
        Some(())
    }

    fn copy_sign(&mut self, sign: &str) -> Option<()> {
        self.skip_space();
        self.copy_any(&[sign])
    }

    fn copy_value(&mut self, depth: usize) -> Option<()> {
        self.skip_space();
        match self.rest.bytes().next()? {
            b'{' => self.copy_object(depth.checked_sub(1)?),
            b'[' => self.copy_list(["[", "]"], |this| this.copy_value(depth.checked_sub(1)?)),
            b'"' => self.copy_string(),
            b'-' | b'0'..=b'9' => self.copy_number(),
            _ => self.copy_any(&["true", "false", "null"]),
        }
    }

    fn copy_list(&mut self, [open, close]: [&str; 2], mut copy: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.copy_sign(open)?;
        self.copy_sign(close).or_else(|| {
            copy(self)?;
            while self.copy_sign(",").is_some() {
                copy(self)?;
            }
            self.copy_sign(close)
        })
    }

    fn copy_object(&mut self, depth: usize) -> Option<()> {
        let first = self.text.len() + 1;
        // Where each member starts, where its key ends, and where its value ends.
        let mut members = Vec::new();
        self.copy_list(["{", "}"], |this| {
            let start = this.text.len();
            this.copy_string()?;
            let colon = this.text.len();
            this.copy_sign(":")?;
            this.copy_value(depth)?;
            members.push([start, colon, this.text.len()]);
            Some(())
        })?;
        let key = |[start, colon, _]: &[usize; 3]| &self.text[start + 1..colon - 1];
        members.sort_unstable_by_key(key);
        if members.windows(2).any(|pair| key(&pair[0]) == key(&pair[1])) {
            return None;
        }
        if !members.is_sorted() {
            let sorted = members.iter().map(|[start, _, end]| &self.text[*start..*end]).collect::<Vec<_>>().join(",");
            self.text.replace_range(first..first + sorted.len(), &sorted);
        }
        Some(())
    }

    fn copy_number(&mut self) -> Option<()> {
        self.copy_any(&["-", ""])?;
        self.copy_any(&["0"]).or_else(|| self.copy_digits())?;
        for starts in [&["."][..], &["e+", "e-", "e", "E+", "E-", "E"]] {
            if self.copy_any(starts).is_some() {
                self.copy_digits()?;
            }
        }
        Some(())
    }

    fn copy_digits(&mut self) -> Option<()> {
        let digits = self.rest.bytes().take_while(u8::is_ascii_digit).count();
        (digits > 0).then(|| self.copy_bytes(digits))
    }

    fn copy_string(&mut self) -> Option<()> {
        self.copy_sign("\"")?;
        loop {
            self.copy_bytes(self.rest.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?);
            if self.copy_any(&["\""]).is_some() {
                return Some(());
            }
            let first = self.read_escape()?;
            let second = if (0xd800..0xdc00).contains(&first) { self.read_escape() } else { None };
            match char::decode_utf16([first].into_iter().chain(second)).next()?.ok()? {
                quoted @ ('"' | '\\') => self.text.extend(['\\', quoted]),
                ..' ' => self.text.push_str(&format!("\\u{first:04x}")),
                plain => self.text.push(plain),
            }
        }
    }

    /// Returns a unit of UTF-16.
    fn read_escape(&mut self) -> Option<u16> {
        let (name, rest) = self.rest.strip_prefix('\\')?.split_at_checked(1)?;
        self.rest = rest;
        if name != "u" {
            return Some(b"\"\\/\x08\x0c\n\r\t"["\"\\/bfnrt".find(name)?].into());
        }
        let (digits, rest) = rest.split_at_checked(4).filter(|_| !rest.starts_with('+'))?;
        self.rest = rest;
        u16::from_str_radix(digits, 16).ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use proptest::{collection, prelude::*, test_runner::RngSeed};
    use serde_json::Value;

    use super::*;

    #[test]
    fn golden_vectors() {
        for (written, canonical) in [
            (" {\"b\" :\t[1 , {} ],\r\n\"a\":{\"y\":null,\"x\":true}} ", r#"{"a":{"x":true,"y":null},"b":[1,{}]}"#),
            (r#"{"é":1,"a b":2,"\u0061":3,"":4,"Z":5}"#, r#"{"":4,"Z":5,"a":3,"a b":2,"é":1}"#),
            (r#""\u00E9\/\ud83d\ude00 \u0022\\""#, r#""é/😀 \"\\""#),
            (r#""\b\f\n\r\t\u001F""#, r#""\u0008\u000c\u000a\u000d\u0009\u001f""#),
            ("[1.0, -0, 1E+2, 12345678901234567890123]", "[1.0,-0,1E+2,12345678901234567890123]"),
        ] {
            assert_eq!(canonical_json(written.as_bytes()).unwrap(), canonical);
        }
        let nested = |depth| "[".repeat(depth) + "1" + &"]".repeat(depth);
        assert!(canonical_json(nested(32).as_bytes()).is_some());
        let strings = [r#""\ud83d""#, r#""\ude00""#, r#""\u+041""#, "\"\n\"", r#"{"a":1,"\u0061":1}"#];
        for other in ["", "1 2", "01", "1.", "[1,]", "\u{feff}1", &nested(33), &nested(100_000)].iter().chain(&strings)
        {
            assert_eq!(canonical_json(other.as_bytes()), None, "{other}");
        }
    }

    fn values() -> impl Strategy<Value = Value> {
        let text = || collection::vec(any::<char>(), 0..4).prop_map(String::from_iter);
        let leaf = prop_oneof![Just(Value::Null), any::<i16>().prop_map(Value::from), text().prop_map(Value::from)];
        leaf.prop_recursive(4, 24, 4, move |inner| {
            let object = collection::vec((text(), inner.clone()), 0..4).prop_map(Value::from_iter);
            prop_oneof![object, collection::vec(inner, 0..4).prop_map(Value::from)]
        })
    }

    /// With its keys reversed, and all characters escaped.
    fn rewritten(value: &Value) -> String {
        match value {
            Value::String(text) => {
                format!("\"{}\"", text.encode_utf16().map(|it| format!("\\u{it:04X}")).collect::<String>())
            }
            Value::Array(items) => format!("[ {} ]", items.iter().map(rewritten).collect::<Vec<_>>().join(" ,")),
            Value::Object(fields) => {
                let field = |(key, value): (&String, _)| rewritten(&key.as_str().into()) + " : " + &rewritten(value);
                format!("{{\n{}}}", fields.iter().rev().map(field).collect::<Vec<_>>().join(",\t"))
            }
            other => other.to_string(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn a_value_has_one_text_which_serde_reads_as_that_value(value in values(), place: usize, byte in 0..128_u8) {
            let mut written = value.to_string().into_bytes();
            let canonical = canonical_json(&written).unwrap();
            assert_eq!(canonical_json(rewritten(&value).as_bytes()).unwrap(), canonical);
            assert_eq!(serde_json::from_str::<Value>(&canonical).unwrap(), value);

            written.insert(place % written.len(), byte);
            if let Some(canonical) = canonical_json(&written) {
                serde_json::from_slice::<serde::de::IgnoredAny>(&written).unwrap();
                assert_eq!(serde_json::from_str::<Value>(&canonical).ok(), serde_json::from_slice(&written).ok());
            }
        }
    }
}
