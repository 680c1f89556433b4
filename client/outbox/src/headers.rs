//! How a [`Message`] is written into the headers of a broker's message.

use std::{collections::BTreeMap, fmt::Display, str::FromStr};

use bytes::Bytes;
use thiserror::Error;

use crate::{Event, Message, from_micros, micros};

const PREFIX: &str = "verdict-";
const ID: &str = "verdict-id";
const TOPIC: &str = "verdict-topic";
const KEY: &str = "verdict-key";
const VERSION: &str = "verdict-version";
const XID: &str = "verdict-xid";
/// Microseconds since 1970.
const TIME: &str = "verdict-time";
const SOURCE: &str = "verdict-source";
const POSITION: &str = "verdict-position";

/// A message that no relay of Verdict has published.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum InvalidMessage {
    #[error("the message has no header {0}: it was not published by a relay of Verdict")]
    Missing(&'static str),
    #[error("the header {0} of the message is invalid")]
    Invalid(&'static str),
}

/// The headers of a message: those of the event, and ours.
pub(crate) fn to_headers(message: &Message) -> Vec<(&str, String)> {
    let Message { event, written_at, source, position } = message;
    let mut headers = vec![
        (ID, event.id.to_string()),
        (TOPIC, event.topic.clone()),
        (KEY, event.key.clone()),
        (TIME, micros(*written_at).to_string()),
        (SOURCE, source.to_string()),
        (POSITION, position.to_string()),
    ];
    headers.extend(event.version.map(|version| (VERSION, version.to_string())));
    headers.extend(event.xid.map(|xid| (XID, xid.to_string())));
    headers.extend(event.headers.iter().map(|(name, value)| (name.as_str(), value.clone())));
    headers
}

/// Reads what [`to_headers`] wrote.
pub(crate) fn from_headers<'a>(
    headers: impl IntoIterator<Item = (&'a str, &'a str)>,
    payload: Bytes,
) -> Result<Message, InvalidMessage> {
    let (ours, headers): (BTreeMap<&str, &str>, BTreeMap<&str, &str>) =
        headers.into_iter().partition(|(name, _)| name.starts_with(PREFIX));
    let text = |name| ours.get(name).copied().ok_or(InvalidMessage::Missing(name));
    let xid = ours.get(XID).map(|xid| verdict_types::Xid::parse(xid)).transpose();
    let event = Event {
        id: parse(ID, text(ID)?)?,
        topic: text(TOPIC)?.to_owned(),
        key: text(KEY)?.to_owned(),
        version: ours.get(VERSION).map(|version| parse(VERSION, version)).transpose()?,
        payload,
        headers: headers.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        xid: xid.map_err(|_| InvalidMessage::Invalid(XID))?,
    };
    let written_at = from_micros(parse(TIME, text(TIME)?)?);
    let source = parse(SOURCE, text(SOURCE)?)?;
    let position = parse(POSITION, text(POSITION)?)?;
    Ok(Message { event, written_at, source, position })
}

fn parse<T: FromStr<Err: Display>>(name: &'static str, text: &str) -> Result<T, InvalidMessage> {
    text.parse().map_err(|_| InvalidMessage::Invalid(name))
}

/// Checks the parts of an event that become headers.
///
/// # Errors
/// Why a header can't hold them.
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis", feature = "kafka"))]
pub(crate) fn check_headers(event: &Event) -> Result<(), String> {
    let names = event.headers.keys();
    if let Some(name) = names.clone().find(|name| name.starts_with(PREFIX)) {
        return Err(format!("the header {name:?} begins with {PREFIX:?}, which is reserved"));
    }
    let valid = |name: &&String| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
    if let Some(name) = names.clone().find(|name| !valid(name)) {
        return Err(format!("{name:?} can't be the name of a header"));
    }
    let values = event.headers.values().chain([&event.topic, &event.key]);
    match values.into_iter().find(|value| value.contains(['\r', '\n'])) {
        Some(value) => Err(format!("{value:?} contains a line break, which no header can hold")),
        None => Ok(()),
    }
}
