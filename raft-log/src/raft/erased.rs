//! The state machine without its type.
//!
//! With a type parameter, each crate that starts a replica would compile all of openraft again, and with its own settings.

use std::any::Any;
use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::state_machine::{DecodeError, SectionInPieces, StateMachine};
use crate::{Position, SectionFile};

/// A [`StateMachine::Decoded`].
pub(crate) type Decoded = Box<dyn Any + Send>;
/// Holds a [`StateMachine::Snapshot`], and encodes it.
pub(crate) type Encoder = Box<dyn FnOnce() -> Vec<SectionInPieces> + Send>;

/// The methods of a [`StateMachine`].
pub(crate) trait DynMachine: Send {
    fn apply(&mut self, at: Position, entry: Bytes) -> BoxFuture<'_, Result<Bytes, DecodeError>>;
    fn snapshot(&mut self) -> Encoder;
    fn restore(&mut self, decoded: Decoded);
    fn decoder(&self) -> Decoder;
}

/// The functions with which a [`StateMachine`] reads its snapshots.
#[derive(Clone, Copy)]
pub(crate) struct Decoder {
    pub(crate) stays_on_disk: fn(&str) -> bool,
    pub(crate) check_file: fn(SectionFile) -> io::Result<()>,
    pub(crate) decode: fn(Vec<SectionInPieces>, Vec<SectionFile>) -> io::Result<Decoded>,
}

impl<M: StateMachine> DynMachine for M {
    fn apply(&mut self, at: Position, entry: Bytes) -> BoxFuture<'_, Result<Bytes, DecodeError>> {
        Box::pin(self.read_and_apply(at, entry))
    }

    fn snapshot(&mut self) -> Encoder {
        let snapshot = StateMachine::snapshot(self);
        Box::new(move || M::encode(snapshot))
    }

    fn restore(&mut self, decoded: Decoded) {
        StateMachine::restore(self, *decoded.downcast().expect("a replica decodes with its own state machine"));
    }

    fn decoder(&self) -> Decoder {
        Decoder { stays_on_disk: M::stays_on_disk, check_file: M::check_file, decode: decode::<M> }
    }
}

fn decode<M: StateMachine>(sections: Vec<SectionInPieces>, files: Vec<SectionFile>) -> io::Result<Decoded> {
    let mut decoded = M::decode(sections)?;
    M::add_files(&mut decoded, files)?;
    Ok(Box::new(decoded))
}
