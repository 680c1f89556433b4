//! Checks the web steps of a new saga, and fixes how they will be sent.

use std::collections::{BTreeMap, BTreeSet};

use verdict_proto::v1::StepReferences;
use verdict_protocol::{BranchNumber, NamedTexts, NewBranch, PlannedStep, ResourceKind, SagaPlan, StepKind, StepNote};

use super::{call::Call, error::ApiError, wire};
use crate::web_steps::check_declared;

const MAX_REFERENCES: usize = 256;
const MAX_REFERENCE_BYTES: usize = 8 << 10;

type References = BTreeMap<BranchNumber, NamedTexts>;

pub(super) fn read_references(plan: &SagaPlan, wire: Vec<StepReferences>) -> Result<References, wire::Invalid> {
    let sizes = wire.iter().flat_map(|step| &step.values).map(|it| it.to.len() + it.source.len());
    if sizes.clone().count() > MAX_REFERENCES || sizes.sum::<usize>() > MAX_REFERENCE_BYTES {
        return Err(format!("references: a saga has at most {MAX_REFERENCES}, with {MAX_REFERENCE_BYTES} bytes"));
    }
    let mut references = References::new();
    for StepReferences { step, values } in wire {
        let values = values.into_iter().map(|it| (it.to, it.source)).collect();
        if references.insert(step, values).is_some() || plan.steps.iter().all(|it| it.branch.number != step) {
            return Err(format!("references: step {step} is named twice, or does not exist"));
        }
    }
    Ok(references)
}

/// A repeat is not checked. It gets notes too, because its key may be free by the time it is applied.
pub(super) fn notes(
    api: &Call<'_>,
    plan: &SagaPlan,
    mut references: References,
    is_repeat: bool,
) -> Result<Vec<(BranchNumber, StepNote)>, ApiError> {
    let settings = api.settings();
    let mut notes = Vec::new();
    for step in &plan.steps {
        let NewBranch { number, resource, payload } = &step.branch;
        let about = |problem: &str| format!("step {number} ({resource}): {problem}");
        let is_web = ResourceKind::of(resource, &settings).is_some_and(ResourceKind::calls_web_service);
        let service = is_web.then(|| api.group.dispatcher.directory.web_service(resource)).flatten();
        let rules = service.as_ref().map_or(Ok(None), |it| it.rules());
        let references = references.remove(number);
        if matches!(rules, Ok(None)) && references.as_ref().is_some_and(|values| !values.is_empty()) {
            return Err(ApiError::Invalid(about(
                "only a web service takes references: others get all earlier results",
            )));
        }
        let (Some(service), rules) = (service, rules.ok().flatten()) else { continue };
        if !is_repeat {
            let earlier = steps_with_results(plan, step);
            let checked = match (&rules, &references) {
                (Some(rules), _) if rules.action.is_none() && step.order.kind != StepKind::Step => {
                    Err("it has only an undo, so it can be neither the pivot nor retriable".to_owned())
                }
                (Some(rules), _) => rules.check(payload, references.as_ref(), &earlier),
                (None, Some(references)) => check_declared(payload, references, &earlier).map(drop),
                (None, None) => service.check(payload, &earlier),
            };
            checked.map_err(|problem| ApiError::Invalid(about(&problem)))?;
        }
        let form = rules.map(|rules| rules.form.clone());
        notes.push((*number, StepNote::Submitted { form, references }));
    }
    Ok(notes)
}

/// The steps whose results this one gets.
fn steps_with_results(plan: &SagaPlan, PlannedStep { branch, order }: &PlannedStep) -> BTreeSet<BranchNumber> {
    let mut lower: Vec<_> = plan.steps.iter().filter(|step| step.branch.number < branch.number).collect();
    lower.sort_by_key(|step| step.branch.number);
    let mut followed = order.after.iter().collect::<BTreeSet<_>>();
    let mut earlier = BTreeSet::new();
    for step in lower.into_iter().rev().filter(|step| step.order.kind != StepKind::Retriable) {
        if order.kind != StepKind::Step || followed.contains(&step.branch.number) {
            followed.extend(&step.order.after);
            earlier.insert(step.branch.number);
        }
    }
    earlier
}
