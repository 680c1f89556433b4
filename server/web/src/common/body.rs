//! Reads the body of a request, within the node's budget for requests in flight.

use std::time::Duration;

use axum::{
    body::{Body, BodyDataStream, HttpBody as _},
    http::{HeaderMap, StatusCode, header},
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::time::timeout;
use verdict_client::Role;
use verdict_engine::{
    ConnectionOwner,
    internal::request_budget::{Room, SMALL_BYTES, Sender, http_room},
};

use super::{
    problem::Problem,
    visitor::{Site, token},
};

/// How long the body of a request may take to arrive, and its length. A caller that sends nothing must not keep a connection.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_BODY: usize = 2 << 20;
/// A body is in memory as text, and again as the call that is made of it.
const COPIES: usize = 2;
/// A connection that is closed with unread bytes is reset, and its client may lose the reply. So the rest of a refused body
/// is read and dropped, for this long.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ReadBody {
    pub(super) bytes: Bytes,
    /// Keep it until the request is answered.
    pub(super) room: Option<Room>,
}

pub(super) async fn read(site: &Site, headers: &HeaderMap, body: Body) -> Result<ReadBody, Problem> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut chunks = body.into_data_stream();
    let reader = Reader { site, headers, room: None };
    let Ok(read) = timeout(BODY_TIMEOUT, reader.read(announced, &mut chunks)).await else {
        let text = "the body of the request did not arrive in time";
        return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "TOO_SLOW", text));
    };
    if read.is_err() {
        let discard = async { while let Some(Ok(_)) = chunks.next().await {} };
        timeout(DISCARD_TIMEOUT, discard).await.ok();
    }
    read
}

fn too_large(text: String) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "TOO_LARGE", text)
}

struct Reader<'a> {
    site: &'a Site,
    headers: &'a HeaderMap,
    room: Option<Room>,
}

impl Reader<'_> {
    async fn read(mut self, announced: usize, chunks: &mut BodyDataStream) -> Result<ReadBody, Problem> {
        self.admit(announced)?;
        let mut bytes = Vec::with_capacity(announced);
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| too_large(format!("the body of the request cannot be read: {error}")))?;
            self.admit(bytes.len() + chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        if !bytes.is_empty() {
            self.check_encoding()?;
        }
        Ok(ReadBody { bytes: bytes.into(), room: self.room })
    }

    /// Refuses a body of this length if it is too long or has no room.
    fn admit(&mut self, length: usize) -> Result<(), Problem> {
        if length > MAX_BODY {
            return Err(too_large(format!("the body of the request has more than {MAX_BODY} bytes")));
        }
        if length <= SMALL_BYTES {
            return Ok(());
        }
        // `verdict console` is no node, and serves one person.
        let Some(services) = &self.site.services else { return Ok(()) };
        let room = self.room.get_or_insert_with(|| {
            let owner = if self.site.needs_token { ConnectionOwner::Anonymous } else { ConnectionOwner::Unchecked };
            let token = token(self.headers);
            http_room(services, Sender { owner: &owner, token: token.as_deref(), presumed_role: Role::Client })
        });
        room.grow_to(COPIES * length)
            .map_err(|full| Problem::new(StatusCode::TOO_MANY_REQUESTS, "OVERLOADED", full.to_string()))
    }

    fn check_encoding(&self) -> Result<(), Problem> {
        let Some(encoding) = self.headers.get(header::CONTENT_ENCODING) else { return Ok(()) };
        let is_compression =
            |name: &str| ["gzip", "x-gzip", "deflate", "compress", "br", "zstd"].contains(&name.trim());
        // Some clients name a character set there.
        if !encoding.to_str().unwrap_or_default().to_ascii_lowercase().split(',').any(is_compression) {
            return Ok(());
        }
        let text = format!("the body has Content-Encoding {encoding:?}: send it without compression");
        Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "INVALID", text))
    }
}
