//! What decides the fate of a web step: its idempotency keys, its requests, and which replies are final.
//! A [`WebClient`] only carries the requests.

mod answers;
mod body;
mod client;
mod exchange;
mod json_index;
mod keys;
mod references;
mod shape;
mod target;
mod template;

use std::{collections::BTreeSet, num::NonZeroU32, sync::Arc, time::Duration};

use bytes::Bytes;
use verdict_protocol::{BranchNumber, KeyForm, NamedTexts, RequestForm};

use self::references::has_result_field;
pub(crate) use self::references::{check_declared, resolve_declared};
pub use self::{
    answers::{Answers, Meaning, ReplyRule},
    body::{Body, Encoding, Fields},
    client::{Gate, WebClient, WebRequest, WebResponse},
    exchange::{Answer, Attempt, Done, Doubt, Heard},
    keys::{digest, idempotency_key},
    references::check_references,
    shape::Shape,
    target::Target,
    template::Template,
};

const RESULT_FIELD: &str = "its payload has a field `$result`, with which your users' data could read earlier results. \
    Give the step `references`. Or set references = \"declared\" in the resource's [web] table to send such fields as \
    data, or \"payload\" to fill them in";

/// How the steps at one web service are done and undone. It has an action or an undo, or both.
#[derive(Debug)]
pub struct WebRules {
    pub action: Option<Arc<Shape>>,
    pub undo: Option<Arc<Shape>>,
    /// The undo may come without the action or before it, which then has no effect.
    pub is_undo_safe: bool,
    /// For new sagas.
    pub form: RequestForm,
    /// Nobody has said whether `$result` in a payload is a reference or data, so a step with one is refused.
    pub refuses_result_fields: bool,
    pub bounds: Bounds,
    /// With these statuses the service turns a request away, without an effect and without keeping its key.
    pub not_processed: Vec<u16>,
    pub abort_after_attempts: Option<NonZeroU32>,
}

/// Beyond these a step is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub key_lifetime: Duration,
    pub attempts: Option<NonZeroU32>,
    /// The undos of earlier steps do not wait for a parked one.
    pub undo_earlier: bool,
}

impl Bounds {
    /// Many providers keep a key for 24 hours.
    pub const DEFAULT: Self = Self { key_lifetime: Duration::from_secs(23 * 3_600), ..Self::NONE };
    pub(crate) const NONE: Self = Self { key_lifetime: Duration::MAX, attempts: None, undo_earlier: false };
}

fn unsendable(name: &str, problem: &str) -> String {
    format!("its {name} cannot be sent: {problem}")
}

/// That of steps which began before cluster version 6.
fn released_form(key_header: &str, digest: u64) -> RequestForm {
    RequestForm { key: KeyForm::Plain, key_header: key_header.into(), key_field: None, searches_payload: true, digest }
}

impl WebRules {
    pub const DEFAULT_REFUSE: [u16; 3] = [400, 402, 422];

    #[must_use]
    pub fn new(action: Option<Shape>, undo: Option<Shape>) -> Self {
        let action = action.map(Arc::new);
        let undo = undo.map(Arc::new);
        let form = released_form("idempotency-key", 0);
        Self {
            action,
            undo,
            is_undo_safe: false,
            form,
            refuses_result_fields: false,
            bounds: Bounds::DEFAULT,
            not_processed: Vec::new(),
            abort_after_attempts: None,
        }
    }

    /// The action comes first.
    pub fn shapes(&self) -> impl Iterator<Item = &Arc<Shape>> {
        self.action.iter().chain(&self.undo)
    }

    /// # Errors
    /// Why a step with this payload could not be done or undone, whatever the `earlier` steps return.
    pub fn check(
        &self,
        payload: &Bytes,
        references: Option<&NamedTexts>,
        earlier: &BTreeSet<BranchNumber>,
    ) -> Result<(), String> {
        let payload = match references {
            Some(references) => check_declared(payload, references, earlier)?,
            None if self.form.searches_payload => check_references(payload, earlier).map(|()| payload.clone())?,
            None if self.refuses_result_fields && has_result_field(payload) => return Err(RESULT_FIELD.to_owned()),
            None => payload.clone(),
        };
        for (name, shape) in [("action", &self.action), ("undo", &self.undo)] {
            let Some(shape) = shape else { continue };
            shape.check(&payload, &self.form, earlier).map_err(|problem| unsendable(name, &problem))?;
        }
        Ok(())
    }
}
