//! Keeps the other users of a machine out of `verdict console`, which has the rights of the person who started it.

use std::{fmt, io};

use axum::{
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse as _, Redirect, Response},
};
use rand::{TryRng as _, rngs::SysRng};
use sha2::{Digest as _, Sha256};

use super::{problem::Problem, visitor::cookie};

const ENTRANCE: &str = "/enter/";
/// For scripts.
const HEADER: &str = "verdict-console-secret";

#[derive(Clone)]
pub struct ConsoleSecret {
    text: String,
    /// Browsers share cookies between the ports of a host, so each console has a name of its own.
    cookie_name: String,
}

impl ConsoleSecret {
    pub fn new(port: u16) -> io::Result<Self> {
        let mut random = [0; 16];
        SysRng.try_fill_bytes(&mut random).map_err(io::Error::other)?;
        let text = format!("{:032x}", u128::from_be_bytes(random));
        Ok(Self { text, cookie_name: format!("verdict_console_{port}") })
    }

    /// The path at which a browser gets the secret as a cookie.
    #[must_use]
    pub fn entrance(&self) -> String {
        format!("{ENTRANCE}{}", self.text)
    }

    /// The response for a request that must not reach the pages.
    pub(crate) fn intercept(&self, request: &Request) -> Option<Response> {
        if self.is(request.uri().path().strip_prefix(ENTRANCE)) {
            let cookie = format!("{}={}; Path=/; HttpOnly; SameSite=Strict", self.cookie_name, self.text);
            return Some(([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response());
        }
        let headers = request.headers();
        if self.is(headers.get(HEADER).and_then(|value| value.to_str().ok()))
            || self.is(cookie(headers, &self.cookie_name))
        {
            return None;
        }
        let text = "open the whole address that `verdict console` has printed, or send its last part in the header \
                    Verdict-Console-Secret";
        Some(Problem::new(StatusCode::UNAUTHORIZED, "FORBIDDEN", text).into_response())
    }

    /// The time of a comparison would show how much of a guess is right. That of two hashes shows nothing.
    fn is(&self, given: Option<&str>) -> bool {
        given.is_some_and(|given| Sha256::digest(given) == Sha256::digest(&self.text))
    }
}

impl fmt::Debug for ConsoleSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ConsoleSecret")
    }
}
