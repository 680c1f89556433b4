//! Kafka confirms a record once the replicas in sync have it, which by default may be one. This checks that there are two.
//!
//! It reads the metadata, which every producer may do. Reading `min.insync.replicas` would need a further permission.

use std::collections::BTreeMap;

use rdkafka::metadata::Metadata;

use crate::{Error, durability::Unsafe};

/// The offsets of the records that a transaction has written, by topic and partition.
pub(super) type Written = BTreeMap<String, BTreeMap<i32, Offsets>>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Offsets {
    pub(super) first: i64,
    pub(super) last: i64,
}

/// `metadata` describes the one topic.
pub(super) fn check(metadata: &Metadata, topic: &str, number: i32) -> Result<(), Error> {
    let partition = metadata.topics().iter().flat_map(|topic| topic.partitions()).find(|it| it.id() == number);
    let partition = partition.ok_or_else(|| format!("Kafka has not described partition {number} of {topic}"))?;
    let is_single_server = metadata.brokers().len() == 1 && partition.replicas().len() == 1;
    if is_single_server || partition.isr().len() > 1 {
        return Ok(());
    }
    Err(Unsafe::error(match partition.replicas().len() {
        1 => format!("the topic {topic} is on one disk only: give it a replication factor of 3"),
        _ => format!("only one replica of {topic} is in sync: start the others"),
    }))
}
