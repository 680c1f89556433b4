//! The payloads that the participants accept: an order as JSON, or a short text that can be typed.
//!
//! ```text
//!   kind      text                     meaning
//!   seats     bus 42, seat 7           the seat with this name; there is one
//!   wallet    alice, 30.00             customer, amount
//!   tickets   alice, bus 42, seat 7    customer, what the ticket is for
//! ```

use serde::{Deserialize, Serialize};
use verdict_client::Reason;

use super::Kind;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) order_id: String,
    pub(crate) customer: String,
    pub(crate) trip: String,
    pub(crate) seats: u32,
    pub(crate) price_cents: u32,
}

impl Order {
    /// Parses both forms. In an order that was given as text, the whole text is the order's id.
    pub(super) fn parse(kind: Kind, payload: &[u8]) -> Result<Self, Reason> {
        let invalid = |problem: String| Reason::refused(problem, "INVALID_ORDER", false);
        let text = verdict_types::decode_text(payload).map_err(|error| invalid(error.to_string()))?;
        let payload = text.as_bytes();
        if !is_text(payload) {
            return verdict_support::json::parse_object(payload)
                .map_err(|error| invalid(format!("the payload is not an order: {error}")));
        }
        let text = std::str::from_utf8(payload).unwrap_or_default().trim();
        Self::from_text(kind, text).ok_or_else(|| {
            let example = match kind {
                Kind::Seats => "bus 42, seat 7",
                Kind::Wallet => "alice, 30.00",
                Kind::Tickets => "alice, bus 42, seat 7",
            };
            invalid(format!("{} does not accept the payload {text:?}: write it like {example:?}", kind.name()))
        })
    }

    fn from_text(kind: Kind, text: &str) -> Option<Self> {
        let order = Self { order_id: text.to_owned(), seats: 1, ..Self::default() };
        if kind == Kind::Seats {
            return (!text.is_empty()).then(|| Self { trip: text.to_owned(), ..order });
        }
        let (customer, rest) = text.split_once(',')?;
        let customer = customer.trim().to_owned();
        let rest = rest.trim();
        if customer.is_empty() || rest.is_empty() {
            return None;
        }
        Some(match kind {
            Kind::Wallet => Self { customer, price_cents: parse_money(rest)?, ..order },
            Kind::Seats | Kind::Tickets => Self { customer, trip: rest.to_owned(), ..order },
        })
    }
}

/// Whether the payload is a text instead of a JSON object.
pub(super) fn is_text(payload: &[u8]) -> bool {
    !payload.trim_ascii_start().starts_with(b"{")
}

/// Parses `30` or `30.00` as cents.
fn parse_money(text: &str) -> Option<u32> {
    let (units, cents) = text.split_once('.').unwrap_or((text, "00"));
    let digits = format!("{units}{cents}");
    let is_valid = !units.is_empty() && cents.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_digit());
    digits.parse().ok().filter(|_| is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn money_is_parsed_as_cents() {
        assert_eq!(
            (parse_money("30"), parse_money("30.05"), parse_money("0.50")),
            (Some(3_000), Some(3_005), Some(50))
        );
        for invalid in ["", ".50", "30.5", "30.", "-30", "+30", "30.005", "1,000", "3e2", "99999999999"] {
            assert_eq!(parse_money(invalid), None, "{invalid:?}");
        }
    }
}
