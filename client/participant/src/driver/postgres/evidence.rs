//! Evidence of how a transaction ended: its full number, its timeline and its system. On another timeline or system,
//! the same number may belong to another transaction.

use std::{fmt, str::FromStr};

use bytes::Bytes;

use crate::xa::failovers::fork::Stage;

/// `734@7312345678901234567/1`: transaction 734 of timeline 1 of that system. `+` and a [`Stage`] may follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Evidence {
    pub(crate) xid8: u64,
    /// `system_identifier` of `pg_control_system()`. Release 0.1.0 wrote none: `734@1`.
    pub(crate) system: Option<i64>,
    pub(crate) timeline: u32,
    /// Nodes read it from cluster version 8.
    pub(crate) stage: Option<Stage>,
}

impl Evidence {
    /// `None` if the bytes are not such evidence.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        std::str::from_utf8(bytes).ok()?.parse().ok()
    }

    pub(crate) fn to_bytes(self) -> Bytes {
        self.to_string().into()
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.system {
            Some(system) => write!(f, "{}@{system}/{}", self.xid8, self.timeline),
            None => write!(f, "{}@{}", self.xid8, self.timeline),
        }?;
        self.stage.map_or(Ok(()), |stage| write!(f, "+{stage}"))
    }
}

impl FromStr for Evidence {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (xid8, of) = text.split_once('@').ok_or(())?;
        let (of, stage) = of.split_once('+').map_or((of, None), |(of, stage)| (of, Some(stage)));
        let (system, timeline) = of.split_once('/').map_or((None, of), |(system, timeline)| (Some(system), timeline));
        Ok(Self {
            xid8: xid8.parse().map_err(drop)?,
            system: system.map(str::parse).transpose().map_err(drop)?,
            timeline: timeline.parse().map_err(drop)?,
            stage: stage.map(str::parse).transpose()?,
        })
    }
}

/// Completes the lower 32 bits of a transaction number, which are all that `pg_prepared_xacts` shows. Returns the
/// number closest to `near`, a current one: PostgreSQL keeps all running transactions within 2³¹ of each other.
pub(crate) fn with_epoch(low: u32, near: u64) -> u64 {
    #[allow(clippy::cast_possible_truncation, reason = "the lower bits are what is wanted")]
    let behind = (near as u32).wrapping_sub(low).cast_signed();
    near.saturating_add_signed(-i64::from(behind))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Vectors {
        evidence: Vec<Vector>,
    }

    #[derive(Deserialize)]
    struct Vector {
        transaction: String,
        system: String,
        timeline: String,
        position: Option<String>,
        payload: String,
    }

    #[test]
    fn evidence_matches_the_vectors_of_all_clients() {
        let vectors: Vectors =
            serde_json::from_str(include_str!("../../../../../sdk/vectors.json")).expect("the vectors are valid");
        for Vector { transaction, system, timeline, position, payload } in vectors.evidence {
            let evidence = Evidence {
                xid8: transaction.parse().expect("the transaction is a number"),
                system: Some(system.parse().expect("the system is a number")),
                timeline: timeline.parse().expect("the timeline is a number"),
                stage: position.map(|position| position.parse().expect("the position is valid")),
            };
            assert_eq!(evidence.to_bytes(), payload);
            assert_eq!(Evidence::parse(payload.as_bytes()), Some(evidence));
        }
    }

    #[test]
    fn a_number_gets_the_epoch_closest_to_a_current_one() {
        for (low, near, full) in [
            (734, 735, 734),
            // `near` follows the last number that has ended. A running transaction may have it, or a higher one.
            (734, 734, 734),
            (736, 734, 736),
            (734, 7 << 32 | 735, 7 << 32 | 734),
            (4_294_967_000, 7 << 32 | 5, 6 << 32 | 4_294_967_000),
            (5, 6 << 32 | 4_294_967_000, 7 << 32 | 5),
        ] {
            assert_eq!(with_epoch(low, near), full, "{low} near {near}");
        }
    }

    #[test]
    fn only_written_evidence_is_parsed() {
        let evidence = Evidence {
            xid8: 7 << 32 | 734,
            system: Some(7_312_345_678_901_234_567),
            timeline: 3,
            stage: Some(Stage { position: 9 << 32, started_ms: 5 }),
        };
        assert_eq!(Evidence::parse(&evidence.to_bytes()), Some(evidence));
        assert_eq!(Evidence::parse(b"734@1"), Some(Evidence { xid8: 734, system: None, timeline: 1, stage: None }));
        for other in [
            "",
            "734",
            "@",
            "734@",
            "734@/1",
            "-1@1/1",
            "734@1/1/1",
            "734@1/4294967296",
            "5.00",
            "734@1/1+",
            "734@1/1+9",
        ] {
            assert_eq!(Evidence::parse(other.as_bytes()), None, "{other}");
        }
    }
}
