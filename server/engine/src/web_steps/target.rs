//! The method and URL of a request, such as `DELETE https://rooms.example.org/bookings/{id}`.

use std::fmt;

use http::{HeaderMap, Method, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::template::{Template, Values};

pub(super) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Errors and debug output never show its URL, whose query may have a secret.
#[derive(Clone)]
pub struct Target {
    pub method: Method,
    pub is_https: bool,
    pub host: String,
    pub port: u16,
    pub url: Template,
}

impl Target {
    /// The method is POST unless the text names another.
    ///
    /// # Errors
    /// A hint for people.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (method, url) = text.trim().split_once(' ').unwrap_or(("POST", text.trim()));
        let is_method = method.bytes().all(|byte| byte.is_ascii_uppercase()) && !["CONNECT", "TRACE"].contains(&method);
        let method =
            method.parse().ok().filter(|_| is_method).ok_or("write a URL, or a method such as PUT and a URL")?;
        let url = Template::parse(url.trim_start())?;
        if url.before_placeholders().is_some_and(|text| text.matches('/').count() < 3) && !url.starts_at_location() {
            return Err(
                "only the path and the query can have a {placeholder}, as in https://host{$location}".to_owned()
            );
        }
        let sample = url.sample();
        let invalid =
            || "is not a valid URL: write https://host/path, and percent-encode special characters".to_owned();
        let uri: Uri = sample.parse().ok().filter(|_| !sample.contains(['#', '{', '}'])).ok_or_else(invalid)?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
            return Err(invalid());
        };
        if authority.as_str().contains('@') {
            return Err("must not have a login: send it with header_files".to_owned());
        }
        let is_https = scheme == "https";
        let has_port = authority.as_str() != authority.host();
        let port = if has_port {
            authority.port_u16().ok_or_else(invalid)?
        } else if is_https {
            443
        } else {
            80
        };
        Ok(Self { method, is_https, host: authority.host().trim_matches(['[', ']']).to_owned(), port, url })
    }

    /// A value stays within its segment or parameter, whatever it contains.
    pub(super) fn uri(&self, values: Values<'_>) -> Result<Uri, String> {
        let mut is_path = self.url.starts_at_location();
        let encode = |text: String| {
            if std::mem::take(&mut is_path) {
                // Whatever follows would become part of its query.
                let fits = self.url.ends_at_first_placeholder() || !text.contains('?');
                return (fits && text.starts_with('/')).then_some(text);
            }
            (!["", ".", ".."].contains(&text.as_str())).then(|| utf8_percent_encode(&text, RESERVED).to_string())
        };
        self.url.fill(values, encode)?.parse().map_err(|error| format!("its values give an invalid URL: {error}"))
    }
}

/// Where the header `Location` of a reply to `asked` points. None if that is `/`, or has `..` after its start.
pub(super) fn location(asked: &Uri, headers: &HeaderMap) -> Option<Uri> {
    let mut text = headers.get(header::LOCATION)?.to_str().ok()?.split('#').next()?.trim_start_matches("./");
    let scheme = asked.scheme_str()?;
    let server = asked.authority()?;
    let (mut folder, _) = asked.path().rsplit_once('/')?;
    while let Some(rest) = text.strip_prefix("../") {
        (text, folder) = (rest, folder.rsplit_once('/')?.0);
    }
    let whole = match text.as_bytes() {
        [] => return None,
        [b'/', b'/', ..] => format!("{scheme}:{text}"),
        [b'/', ..] => format!("{scheme}://{server}{text}"),
        [b'?', ..] => format!("{scheme}://{server}{}{text}", asked.path()),
        _ if text.split(['/', '?']).next()?.contains(':') => text.to_owned(),
        _ => format!("{scheme}://{server}{folder}/{text}"),
    };
    let is_dots = |segment: &str| [".", ".."].contains(&&*segment.to_lowercase().replace("%2e", "."));
    let is_usable = |uri: &Uri| uri.path_and_query().is_some_and(|it| it != "/") && !uri.path().split('/').any(is_dots);
    whole.parse().ok().filter(is_usable)
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {} port {}", self.method, self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use percent_encoding::percent_decode_str;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use serde_json::json;

    use super::{super::references::selector, *};

    #[test]
    fn a_target_is_a_url_with_an_optional_method() {
        for (text, method, host, port) in [
            ("https://pay.example.org/charges", Method::POST, "pay.example.org", 443),
            (" DELETE  http://[::1]:81/a/{b/0}?c={d} ", Method::DELETE, "::1", 81),
        ] {
            let target = Target::parse(text).unwrap();
            assert_eq!((target.method, target.host.as_str(), target.port), (method, host, port));
        }
        for text in [
            "",
            "/charges",
            "get http://a/",
            "CONNECT http://a/",
            "ftp://a/",
            "http://a:99999/",
            "http://user:secret@a/",
            "http://{host}/",
            "http://a{rest}",
            "http://a/{id",
            "http://a/b c",
            "http://a/#secret",
        ] {
            assert!(Target::parse(text).is_err_and(|problem| !problem.contains("secret")), "{text}");
        }
    }

    #[test]
    fn a_location_is_resolved_as_by_a_browser() {
        let resolve = |text: &str| {
            let headers = HeaderMap::from_iter([(header::LOCATION, text.parse().unwrap())]);
            location(&Uri::from_static("http://a/b/c?q"), &headers).map(|uri| uri.to_string())
        };
        let found = ["7", "./7#f", "/7?x=a:b", "?7", "//h/7", "https://h/7"].map(|text| resolve(text).unwrap());
        assert_eq!(
            found,
            ["http://a/b/7", "http://a/b/7", "http://a/7?x=a:b", "http://a/b/c?7", "http://h/7", "https://h/7"]
        );
        assert_eq!(resolve("../d/7").unwrap(), "http://a/d/7");
        for text in ["", "/", "http://h", "../../7", "/b/%2E%2e", "mailto:me@h", "a b"] {
            assert_eq!(resolve(text), None, "{text}");
        }
    }

    #[test]
    fn a_result_cannot_change_the_rest_of_the_url() {
        let (target, mut random) = (Target::parse("http://a/b/{id}/c").unwrap(), StdRng::seed_from_u64(1));
        let fill = |result: &[u8]| target.uri(&|placeholder| selector(result)(&placeholder.path));
        for _ in 0..500 {
            let id: String = (0..3).map(|_| b"/?#%.@ \n\\{a"[random.random_range(0..11)] as char).collect();
            let uri = fill(json!({"id": id}).to_string().as_bytes()).unwrap();
            let segments: Vec<_> = uri.path().split('/').map(|it| percent_decode_str(it).decode_utf8_lossy()).collect();
            assert_eq!(segments, ["", "b", &id, "c"]);
        }
        assert_eq!(fill(br#"{"id": 123456789012345678901}"#).unwrap().path(), "/b/123456789012345678901/c");
        for result in ["", "{}", r#"{"id": ".."}"#, r#"{"id": ""}"#, r#"{"id": null}"#, r#"{"id": [1]}"#] {
            assert!(fill(result.as_bytes()).is_err(), "{result}");
        }
    }
}
