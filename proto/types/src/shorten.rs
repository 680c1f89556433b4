//! Shortens what an error quotes.

use std::borrow::Cow;

/// Leaves out the middle of a text that has more than `max_bytes`: errors end with their advice.
#[must_use]
pub fn shorten(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    let half = max_bytes.saturating_sub('…'.len_utf8()) / 2;
    format!("{}…{}", &text[..text.floor_char_boundary(half)], &text[text.ceil_char_boundary(text.len() - half)..])
        .into()
}

#[cfg(test)]
mod tests {
    #[test]
    fn both_ends_stay_and_no_character_is_split() {
        let text = "aé€😀".repeat(9) + "z";
        for max in 5..=text.len() {
            let short = super::shorten(&text, max);
            assert!(short.len() <= max && short.starts_with('a') && short.ends_with('z'), "{short}");
            assert_eq!(short == text, max == text.len());
        }
    }
}
