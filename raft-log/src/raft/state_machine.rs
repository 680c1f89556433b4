//! The interface of the replicated state machine.

use bytes::Bytes;

use crate::Position;
use crate::SectionFile;

/// The replicated state machine.
///
/// `apply`, `snapshot` and `restore` run one after another on the apply worker, a task of the async runtime, so they
/// must not block. They must be deterministic: no clock, no randomness, no iteration over hash maps.
pub trait StateMachine: Send + 'static {
    /// A cheap copy of the state (shared structure, not a deep copy). It is encoded outside of the apply worker.
    type Snapshot: Send + 'static;
    /// A decoded snapshot, ready to replace the state.
    type Decoded: Send + 'static;

    /// Applies one entry. The response is returned to the proposer if the entry was proposed on this node; other
    /// replicas drop it.
    ///
    /// Entries are applied in index order, each once between two calls of `restore`. Indices have gaps, because some
    /// entries are Raft's own. After a restart, entries that were applied before are applied again, on top of the last
    /// snapshot or of the initial state.
    fn apply(&mut self, at: Position, entry: Bytes) -> Bytes;

    /// Like `apply`, for a state machine that may be unable to read an entry. The replica calls this method.
    ///
    /// # Errors
    /// When the entry cannot be read. The replica then stops, because skipping it would make the replicas differ.
    fn try_apply(&mut self, at: Position, entry: Bytes) -> Result<Bytes, DecodeError> {
        Ok(self.apply(at, entry))
    }

    /// Copies the state for a snapshot. No entry is applied meanwhile.
    fn snapshot(&mut self) -> Self::Snapshot;

    /// Splits a copied state into sections. Runs concurrently with `apply`, and may take long.
    ///
    /// An id identifies its content permanently, on every replica: a section whose id is already stored is neither
    /// encoded nor written again, and a section that a peer already has is not sent. So a part that still changes needs
    /// a new id each time, for example one with the index of its last change. Ids are 1 to 200 bytes of `[a-z0-9.-]`.
    fn encode(snapshot: Self::Snapshot) -> Vec<SectionInPieces>;

    /// Decodes the sections of a snapshot, in the order in which `encode` returned them. Runs concurrently with
    /// `apply`, and may block.
    ///
    /// # Errors
    /// That of a piece. Or one with a [`DecodeError`], when the sections are damaged or have another format version: the
    /// state stays then, and the replica stops.
    fn decode(sections: Vec<SectionInPieces>) -> std::io::Result<Self::Decoded>;

    /// Replaces the state, possibly with an identical one.
    fn restore(&mut self, decoded: Self::Decoded);

    /// Whether a section goes to `add_files` instead of `decode`.
    #[doc(hidden)]
    fn stays_on_disk(_id: &str) -> bool {
        false
    }

    /// Reads and checks what `add_files` needs of a file. It may block.
    #[doc(hidden)]
    fn check_file(_file: SectionFile) -> std::io::Result<()> {
        Ok(())
    }

    /// Completes a decoded snapshot. It may block.
    #[doc(hidden)]
    fn add_files(_decoded: &mut Self::Decoded, _files: Vec<SectionFile>) -> std::io::Result<()> {
        Ok(())
    }

    /// Like `try_apply`, but it may first wait for its files.
    #[doc(hidden)]
    fn read_and_apply(
        &mut self,
        at: Position,
        entry: Bytes,
    ) -> impl Future<Output = Result<Bytes, DecodeError>> + Send {
        std::future::ready(self.try_apply(at, entry))
    }
}

/// One part of a snapshot. Its body is encoded only if it is not stored yet.
pub struct Section {
    pub id: String,
    pub body: Box<dyn FnOnce() -> Bytes + Send>,
}

impl Section {
    /// Creates a section whose body is encoded on demand.
    pub fn new(id: impl Into<String>, body: impl FnOnce() -> Bytes + Send + 'static) -> Self {
        Self { id: id.into(), body: Box::new(body) }
    }
}

impl std::fmt::Debug for Section {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Section").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The bytes of a section, which are encoded or read on demand. Use nothing after an error.
pub type Pieces = Box<dyn Iterator<Item = std::io::Result<Bytes>> + Send>;

/// A [`Section`] that is never in memory as a whole.
pub struct SectionInPieces {
    pub id: String,
    pub pieces: Pieces,
}

impl SectionInPieces {
    /// Joins the pieces.
    ///
    /// # Errors
    /// That of a piece.
    pub fn into_whole(self) -> std::io::Result<Bytes> {
        Ok(self.pieces.collect::<std::io::Result<Vec<_>>>()?.concat().into())
    }
}

impl From<Section> for SectionInPieces {
    fn from(Section { id, body }: Section) -> Self {
        Self { id, pieces: Box::new(std::iter::once_with(body).map(Ok)) }
    }
}

impl std::fmt::Debug for SectionInPieces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SectionInPieces").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Why a snapshot or an entry could not be decoded.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct DecodeError {
    what: String,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl DecodeError {
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), source: None }
    }

    pub fn caused_by(what: impl Into<String>, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { what: what.into(), source: Some(source.into()) }
    }
}
