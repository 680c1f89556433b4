//! Terms that the server, its clients and participants share: ids and names, votes and outcomes, and what is known about
//! a transaction. They are pure data.
//!
//! ```
//! let xid = verdict_types::Xid::parse("018bcfe5-6800-7abc-bfff-0123456789ab")?;
//! assert_eq!(xid.created_at().as_millis(), 1_700_000_000_000);
//! # Ok::<(), verdict_types::IdError>(())
//! ```
//!
//! Types with `Serialize` are in the replicated log and in snapshots, in postcard's positional encoding. Their fields and
//! variants keep their order.

mod caller;
mod credential;
mod error_kind;
mod finite;
mod ids;
mod saga;
mod server;
mod shorten;
mod step;
mod text;
mod transaction;
mod url_secrets;
mod vocabulary;

pub use caller::{Caller, Role};
pub use credential::Credential;
pub use error_kind::ErrorKind;
pub use finite::check_finite;
pub use ids::{
    BranchId, BranchNumber, ClusterId, IdError, Instance, Key, ResourceName, SessionName, SessionRef, TenantName, Xid,
};
pub use saga::{RetryPolicy, StepContext, StepKind, StepOutput, StepResult};
#[doc(hidden)]
pub use server::{ServerMark, Survival};
pub use shorten::shorten;
#[doc(hidden)]
pub use text::{NotUtf8, decode_text, read_pem, read_text};
pub use transaction::{AuditRecord, EndedTransaction, OperatorNote, Resolution, State};
pub use url_secrets::without_url_secrets;
pub use vocabulary::{Conclusion, LogTime, Outcome, Reason, ReasonCode, Settlement, Vote};
