//! Damages the tables of keys and outcomes while their node runs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;
use verdict_protocol::is_whole_table;

use crate::{history::EventKind, plan::Host, situations, world::World};

const ROUNDS: usize = 12;
const ROUND: Duration = Duration::from_millis(200);
const FILE_HEADER: usize = 24;
/// The file's header, and the format, length and checksum of the table's head.
pub(crate) const HEAD_START: usize = FILE_HEADER + 9;

pub(crate) fn is_table(file: &str) -> bool {
    file.starts_with("section-sealed-") && file.ends_with(".sec")
}

/// By the node's own reader. Few flips hit a record that is looked up, so a wrong answer alone would seldom show a gap in it.
fn is_whole(name: &str, file: Option<Vec<u8>>) -> bool {
    let id = name.split('-').skip(1).take(4).collect::<Vec<_>>().join("-");
    let body = file.as_ref().and_then(|file| file.get(FILE_HEADER..)).map(Bytes::copy_from_slice);
    body.is_some_and(|body| is_whole_table(&id, &(Arc::new(body) as _)))
}

/// Each flip with the file's name and its damaged contents.
struct Flips<'a>(&'a World, u64, Vec<(String, u64, Option<Vec<u8>>)>);

impl Flips<'_> {
    fn undo(&mut self) {
        let Self(world, node, flips) = self;
        let disk = &world.shared.disks[node];
        for (name, bit, damaged) in flips.drain(..) {
            match disk.file(&name) {
                None => {}
                now if now == damaged => drop(disk.flip_bit(&name, bit)),
                Some(_) => {
                    world.shared.history.record(Host::Node(*node), EventKind::Reached(situations::TABLE_REPAIRED))
                }
            }
        }
    }
}

/// When the faults end, the damage stays, unless a second node has lost data or is away.
impl Drop for Flips<'_> {
    fn drop(&mut self) {
        if self.0.shared.has_outage() || self.0.shared.damaged_node.lock().is_some_and(|other| other != self.1) {
            self.undo();
        }
    }
}

/// Flips bits in the blocks of each table. What the node has not repaired is flipped back after each round, because other
/// faults may take the other copies away.
pub(crate) async fn damage(world: &World, host: Host, random: &mut StdRng) {
    let Host::Node(node) = host else { return };
    let (disk, mut flips) = (&world.shared.disks[&node], Flips(world, node, Vec::new()));
    world.record_fault(host, "bits flip in its tables");
    for _ in 0..ROUNDS {
        for (name, size) in disk.sizes().into_iter().filter(|(name, _)| is_table(name)) {
            // A table of one record ends with 28 bytes of its block. In larger ones, blocks are more than the last third.
            let bit = size * 8 - random.random_range(1..=(size / 3).saturating_sub(28).max(28) * 8);
            let was_whole = is_whole(&name, disk.file(&name));
            if disk.flip_bit(&name, bit).is_ok() {
                assert!(!(was_whole && is_whole(&name, disk.file(&name))), "bit {bit} of {name} has flipped unnoticed");
                flips.2.push((name.clone(), bit, disk.file(&name)));
            }
        }
        sleep(ROUND).await;
        flips.undo();
    }
}
