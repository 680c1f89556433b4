//! What the text of an error means.

/// Why a branch, a step or a resource makes no progress. Programs read this, because the texts may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The call failed for another reason.
    #[default]
    Other,
    /// The participant is alive, and has not replied yet.
    StillRunning,
    /// The step is not called again until an operator retries it.
    Parked,
    /// The leader could not append to its log, so the participant was not called.
    NotLogged,
    /// A web service answered an action with a status that may belong under `refuse`.
    UnlistedRefusal,
    /// A web service answered an undo with a status that may belong under `undone`.
    UnlistedUndo,
    /// A web service answered with the status 401.
    Unauthorized,
    /// A web service answered with the status 429.
    RateLimited,
    /// The undo waits, because the action has no answer yet.
    NeedsAnswer,
    /// The step gets no undo, because it was never sent.
    NeverSent,
    /// The step gets no undo, although it may have taken effect.
    MayHaveHappened,
    /// The step has taken effect, and has no undo.
    NoUndo,
    /// The step gets no undo, because it has only read.
    OnlyRead,
    /// The leader has no connection string for the database.
    NoConnectionString,
    /// The leader cannot read the database.
    Unreadable,
    /// The database was failed over, restored or replaced, and an admin has to confirm it.
    UnconfirmedIdentity,
}
