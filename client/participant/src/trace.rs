//! The trace of a transaction, as in W3C Trace Context.

use verdict_types::Xid;

/// Which transactions are traced. The id of a trace is that of its transaction, so the spans of all nodes and participants
/// belong together, also after a change of the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TraceSampling {
    share: f64,
}

impl TraceSampling {
    /// The name of the header that carries the context.
    pub const HEADER: &str = "traceparent";

    /// Traces this share of all transactions: 0 for none, 1 for all. Every node chooses the same ones.
    #[must_use]
    pub fn new(share: f64) -> Self {
        Self { share }
    }

    /// Whether the transaction is traced.
    #[must_use]
    pub fn contains(self, xid: Xid) -> bool {
        // The last 62 bits of an xid are random.
        #[allow(clippy::cast_precision_loss, reason = "a share needs no more digits")]
        let place = (u64::from_be_bytes(Self::root_span(xid)) << 2) as f64 / u64::MAX as f64;
        place < self.share
    }

    /// The id of the span that stands for the whole transaction.
    #[must_use]
    pub fn root_span(xid: Xid) -> [u8; 8] {
        let [.., a, b, c, d, e, f, g, h] = *xid.as_bytes();
        [a, b, c, d, e, f, g, h]
    }

    /// The value of the [header](Self::HEADER) with which a participant adds to the trace.
    #[must_use]
    pub fn header(self, xid: Xid) -> Option<String> {
        self.contains(xid)
            .then(|| format!("00-{}-{}-01", hex::encode(xid.as_bytes()), hex::encode(Self::root_span(xid))))
    }
}

#[cfg(test)]
mod tests {
    use verdict_types::LogTime;

    use super::*;

    #[test]
    fn a_share_of_the_transactions_is_traced() {
        let xids = (0..1_000).map(|number: u64| {
            Xid::new(LogTime::from_millis(1_700_000_000_000), 1, number.wrapping_mul(0x9E37_79B9_7F4A_7C15))
        });
        let traced = |share| xids.clone().filter(|xid| TraceSampling::new(share).contains(*xid)).count();
        assert_eq!((traced(0.0), traced(1.0)), (0, 1_000));
        assert!((200..300).contains(&traced(0.25)), "{}", traced(0.25));
        let xid = Xid::new(LogTime::from_millis(1), 1, 0xABCD);
        let header = "00-0000000000017001800000000000abcd-800000000000abcd-01";
        assert_eq!(TraceSampling::new(1.0).header(xid).as_deref(), Some(header));
    }
}
