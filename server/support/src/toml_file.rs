//! Reads TOML that may contain secrets.

use serde::de::DeserializeOwned;
use verdict_engine::internal::check_toml_depth;

/// The parser's own error quotes the faulty line, with any password or token in it. This one only says where it is.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    check_toml_depth(text)?;
    toml::from_str(text).map_err(|error| {
        let problem = error.message();
        let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return problem.to_owned() };
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
        format!("line {line}, column {column}: {problem}")
    })
}
