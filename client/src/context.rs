//! Transaction context: two headers on a gRPC or HTTP call, with which the called service enlists itself as a branch.
//!
//! ```text
//!   shop ── verdict-xid: 0190…, verdict-branch: 1 ─▶ payment ── Enlist(branch 1) ─▶ Verdict
//!     │                                                 └── verdict-branch: 257 ─▶ bank ── Enlist(branch 257)
//!     └── Commit: covers its own branches and all enlisted ones, without knowing the latter
//! ```
//!
//! The caller assigns a branch number to each call. So two services never use the same number, and a repeated call
//! enlists nothing new. The called service can make calls of its own and assign numbers below its own: a branch number
//! is a path of up to [`TransactionContext::MAX_DEPTH`] steps, one byte each, with the first step in the lowest byte. A
//! step is never 0. So different paths have different numbers, and no coordination is needed.
//!
//! A caller that gets no answer repeats the call with the same context, or rolls back, because the branch may be
//! enlisted. A call that arrives after the commit is refused ([`RefusalCode::Closed`](crate::RefusalCode::Closed)) and
//! must do nothing.
//!
//! ```no_run
//! use verdict_client::{Verdict, context::TransactionContext};
//! # use tonic::{Request, Response, Status};
//! # struct Charge { text: String }
//! # async fn call(request: Request<Charge>) -> Result<Response<()>, Status> { Ok(Response::new(())) }
//!
//! # async fn caller(verdict: Verdict) -> Result<(), Box<dyn std::error::Error>> {
//! // The caller.
//! let mut order = verdict.transaction();
//! let context = order.call_context()?;
//! let mut request = Request::new(Charge { text: "alice, 30.00".to_owned() });
//! context.inject(request.metadata_mut().as_mut());
//! call(request).await?;
//! order.commit().await?;
//! # Ok(())
//! # }
//!
//! // The called service.
//! # async fn charge(verdict: Verdict, request: Request<Charge>) -> Result<Response<()>, Box<dyn std::error::Error>> {
//! let context = TransactionContext::extract(request.metadata().as_ref())?.ok_or("call this within a transaction")?;
//! context.enlist(&verdict, "payments".try_into()?, request.into_inner().text.into()).await?;
//! # Ok(Response::new(()))
//! # }
//! ```

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use thiserror::Error;
use tonic::{Request, Status, service::Interceptor};
use verdict_types::{BranchId, BranchNumber, ResourceName, Xid};

use crate::{CallError, Enlisted, Verdict};

/// Header or gRPC metadata key of the transaction's xid, as text.
pub const XID: HeaderName = HeaderName::from_static("verdict-xid");
/// Header or gRPC metadata key of the branch number that the called service may enlist, in decimal.
pub const BRANCH: HeaderName = HeaderName::from_static("verdict-branch");

/// The transaction that a call belongs to, and the branch number reserved for the called service.
///
/// Each call needs a context of its own. A repeated call must use the same context again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionContext {
    branch: BranchId,
}

/// Why headers could not be read as a transaction context, or why no context could be made for a call.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ContextError {
    #[error("{0} is missing: a transaction context consists of verdict-xid and verdict-branch")]
    Missing(HeaderName),
    #[error("{0} appears more than once")]
    Repeated(HeaderName),
    #[error("verdict-xid is not a transaction id: expected a UUID of version 7, 8-4-4-4-12 hex digits")]
    Xid,
    #[error("verdict-branch is not a branch number that was reserved for a call")]
    Branch,
    #[error("the number of a call must be between 1 and {}, got {step}", TransactionContext::MAX_STEP)]
    Step { step: u32 },
    #[error("calls are nested {depth} deep, the limit is {}", TransactionContext::MAX_DEPTH)]
    Depth { depth: u32 },
}

impl TransactionContext {
    /// How deep calls can be nested.
    pub const MAX_DEPTH: u32 = 4;
    /// How many calls each caller can number.
    pub const MAX_STEP: u32 = 255;

    /// Makes a context for a caller that assigns branch numbers itself; others use
    /// [`Transaction::call_context`](crate::Transaction::call_context).
    ///
    /// # Errors
    /// [`ContextError::Branch`] if `number` is not a path of steps, as described in the [module](self).
    pub fn new(xid: Xid, number: BranchNumber) -> Result<Self, ContextError> {
        let bytes = number.to_le_bytes();
        let depth = bytes.iter().take_while(|step| **step != 0).count();
        let is_path = depth > 0 && bytes[depth..].iter().all(|step| *step == 0);
        if is_path { Ok(Self { branch: BranchId { xid, number } }) } else { Err(ContextError::Branch) }
    }

    /// The transaction.
    #[must_use]
    pub fn xid(&self) -> Xid {
        self.branch.xid
    }

    /// The branch reserved for the called service.
    #[must_use]
    pub fn branch(&self) -> BranchId {
        self.branch
    }

    /// Makes the context for a call that the called service makes in turn, in the same transaction.
    ///
    /// `step` numbers the calls of this service, from 1. If the service runs again for a repeated call, it must give
    /// each of its calls the same step as before.
    ///
    /// # Errors
    /// [`ContextError::Step`] if `step` is 0 or more than [`Self::MAX_STEP`], [`ContextError::Depth`] if calls are
    /// nested too deep.
    pub fn call_context(&self, step: u32) -> Result<Self, ContextError> {
        let depth = (u32::BITS - self.branch.number.leading_zeros()).div_ceil(8);
        if !(1..=Self::MAX_STEP).contains(&step) {
            return Err(ContextError::Step { step });
        }
        if depth >= Self::MAX_DEPTH {
            return Err(ContextError::Depth { depth: depth + 1 });
        }
        let number = self.branch.number | step << (8 * depth);
        Ok(Self { branch: BranchId { number, ..self.branch } })
    }

    /// Writes the context into the headers of a call and replaces any that is there. For gRPC, pass
    /// `request.metadata_mut().as_mut()`.
    pub fn inject(&self, headers: &mut HeaderMap) {
        let xid = HeaderValue::try_from(self.branch.xid.to_string());
        headers.insert(XID, xid.expect("hex digits and hyphens are valid in a header"));
        headers.insert(BRANCH, HeaderValue::from(self.branch.number));
    }

    /// Reads the context from the headers of a call. Returns `None` if the call does not belong to a transaction.
    ///
    /// # Errors
    /// [`ContextError`] if the headers are malformed, incomplete or repeated. Refuse such a call.
    pub fn extract(headers: &HeaderMap) -> Result<Option<Self>, ContextError> {
        if !headers.contains_key(XID) && !headers.contains_key(BRANCH) {
            return Ok(None);
        }
        let text = |name: HeaderName| {
            let mut values = headers.get_all(&name).iter();
            match (values.next(), values.next()) {
                (Some(value), None) => Ok(value.to_str().unwrap_or_default()),
                (None, _) => Err(ContextError::Missing(name)),
                (Some(_), Some(_)) => Err(ContextError::Repeated(name)),
            }
        };
        let (xid, number) = (text(XID)?, text(BRANCH)?);
        let xid = Xid::parse(xid).map_err(|_| ContextError::Xid)?;
        // `parse` would also accept a sign.
        let is_decimal = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
        let number = number.parse().ok().filter(|_| is_decimal).ok_or(ContextError::Branch)?;
        Self::new(xid, number).map(Some)
    }

    /// Enlists the called service as a branch of the transaction. `payload` is what its participant needs to prepare
    /// the branch.
    ///
    /// When this returns, the branch is replicated to a majority and the call can be answered. The participant is asked
    /// to prepare when the caller commits. A repeated request enlists nothing new, even after the commit has started.
    /// Behind [`JoinLayer`](crate::services::JoinLayer), each further enlistment of one request is a further branch.
    ///
    /// # Errors
    /// - [`RefusalCode::Closed`](crate::RefusalCode::Closed): the commit has already started. Do nothing.
    /// - [`RefusalCode::Mismatch`](crate::RefusalCode::Mismatch): the number belongs to a different branch. Do nothing.
    /// - [`CallError::Unknown`]: the branch may be enlisted. The caller has to repeat the call or to roll back.
    pub async fn enlist(
        &self,
        verdict: &Verdict,
        resource: ResourceName,
        payload: Bytes,
    ) -> Result<Enlisted, CallError> {
        verdict.enlist_for_call(*self, resource, payload).await
    }
}

/// As the interceptor of a gRPC client, adds this context to every request. Use such a client for one call only.
impl Interceptor for TransactionContext {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.inject(request.metadata_mut().as_mut());
        Ok(request)
    }
}

/// As the interceptor of a gRPC server, puts the context of each request into its extensions, as a
/// [`TransactionContext`].
///
/// # Errors
/// `INVALID_ARGUMENT` if the context is malformed.
pub fn accept(mut request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(context) = TransactionContext::extract(request.metadata().as_ref())? {
        request.extensions_mut().insert(context);
    }
    Ok(request)
}

impl From<ContextError> for Status {
    fn from(error: ContextError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    type Headers = Vec<(String, String)>;

    #[derive(Deserialize)]
    struct Vectors {
        context: ContextVectors,
    }

    #[derive(Deserialize)]
    struct ContextVectors {
        written: Vec<Vector>,
        read: Vec<Vector>,
        refused: Vec<Headers>,
        calls: Vec<CallVector>,
    }

    #[derive(Deserialize)]
    struct Vector {
        xid: String,
        branch: u32,
        headers: Headers,
    }

    #[derive(Deserialize)]
    struct CallVector {
        branch: u32,
        step: u32,
        call: Option<u32>,
    }

    fn context(xid: &str, branch: u32) -> TransactionContext {
        TransactionContext::new(Xid::parse(xid).expect("the xid is valid"), branch).expect("the branch is valid")
    }

    fn header_map(headers: &[(String, String)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            let name: HeaderName = name.parse().expect("the name is valid");
            map.append(name, value.parse().expect("the value is valid"));
        }
        map
    }

    #[test]
    fn contexts_match_the_vectors_of_all_clients() {
        let vectors: Vectors =
            serde_json::from_str(include_str!("../../sdk/vectors.json")).expect("the vectors are valid");
        let ContextVectors { written, read, refused, calls } = vectors.context;
        for Vector { xid, branch, headers } in &written {
            let mut map = HeaderMap::new();
            context(xid, *branch).inject(&mut map);
            assert_eq!(map, header_map(headers));
        }
        for Vector { xid, branch, headers } in written.iter().chain(&read) {
            let found = TransactionContext::extract(&header_map(headers));
            assert_eq!(found, Ok(Some(context(xid, *branch))), "{headers:?}");
        }
        for headers in &refused {
            assert!(TransactionContext::extract(&header_map(headers)).is_err(), "{headers:?}");
        }
        for CallVector { branch, step, call } in calls {
            let nested = context(&written[0].xid, branch).call_context(step).ok();
            assert_eq!(nested.map(|nested| nested.branch().number), call, "call {step} of branch {branch}");
        }
    }
}
