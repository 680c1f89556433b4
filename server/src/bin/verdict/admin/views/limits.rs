//! The limits of a cluster, and their use.

use schemars::JsonSchema;
use serde::Serialize;
use verdict_client::{ClusterLimits, LimitStatus};

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Limits")]
pub(crate) struct LimitsView {
    pub(crate) limits: Vec<LimitView>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Limit")]
pub(crate) struct LimitView {
    pub(crate) name: String,
    pub(crate) value: u64,
    pub(crate) used: Option<u64>,
}

pub(crate) fn view(limits: ClusterLimits) -> LimitsView {
    let view = |limit: LimitStatus| LimitView { name: limit.name, value: limit.value, used: limit.used };
    LimitsView { limits: limits.limits.into_iter().map(view).collect() }
}
