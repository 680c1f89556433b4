//! Takes the secrets out of the URLs in a text.

/// Libraries put whole URLs into their errors, with a password or a key in the query. This leaves out both parts.
#[must_use]
pub fn without_url_secrets(text: &str) -> String {
    text.split_inclusive(char::is_whitespace).map(hide_in_word).collect()
}

fn hide_in_word(word: &str) -> String {
    let space = &word[word.trim_end().len()..];
    let mut shown = word.trim_end().to_owned();
    if let Some((scheme, rest)) = shown.split_once("://")
        && let Some((_, host)) = rest.rsplit_once('@')
    {
        // An @ after a question mark may be in the query as well as behind a password.
        let host = if rest.find('?') < rest.rfind('@') && rest.contains('?') { "" } else { host };
        shown = format!("{scheme}://…@{host}");
    }
    if let Some((path, query)) = shown.split_once('?')
        && query.contains('=')
    {
        shown = format!("{path}?…");
    }
    shown + space
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_and_queries_are_left_out() {
        for (text, shown) in [
            (
                "401 for url: https://pay.example/v1?api_key=sk_1&a=2\nagain",
                "401 for url: https://pay.example/v1?…\nagain",
            ),
            ("exceeded with url: /v1?key=sk_1 (timeout)", "exceeded with url: /v1?… (timeout)"),
            ("postgres://app:s@cr/et@db:5432/shop?password=x", "postgres://…@db:5432/shop?…"),
            ("https://pay.example/?to=a@b.example&key=sk_1", "https://…@"),
            ("is a@b.example sold out? é = 1 ", "is a@b.example sold out? é = 1 "),
        ] {
            assert_eq!(without_url_secrets(text), shown);
        }
    }
}
