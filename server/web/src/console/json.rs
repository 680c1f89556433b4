//! Indents JSON. Only white space changes, so numbers, escapes, repeated keys and the order of keys stay as they were sent.

use serde::de::IgnoredAny;

/// Deeper levels get no lines of their own, which bounds the growth of the text.
const LEVELS: usize = 8;

/// None unless the text is a JSON object or array.
pub(super) fn indent(text: &str) -> Option<String> {
    if !text.trim_start().starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(text).is_err() {
        return None;
    }
    let mut indented = String::new();
    let mut depth = 0;
    let mut characters = text.chars();
    while let Some(character) = characters.find(|it| !it.is_ascii_whitespace()) {
        let follows_opening = indented.ends_with(['{', '[']);
        let closes = matches!(character, '}' | ']');
        let begins_line = depth <= LEVELS && (follows_opening != closes || indented.ends_with(','));
        depth -= usize::from(closes);
        if begins_line {
            indented.push('\n');
            indented.push_str(&"  ".repeat(depth));
        }
        indented.push(character);
        match character {
            '{' | '[' => depth += 1,
            ':' => indented.push(' '),
            '"' => loop {
                let inner = characters.next()?;
                indented.push(inner);
                match inner {
                    '"' => break,
                    '\\' => indented.push(characters.next()?),
                    _ => {}
                }
            },
            _ => {}
        }
    }
    Some(indented)
}
