//! What a restored cluster learns from its resources.
//!
//! ```text
//!   Survey  fences each resource, lists what is prepared, reads the holdings of one transaction
//!   Scan    reads whole branch tables for transactions that the backup lacks
//!   judge   says what follows from the holdings
//! ```

mod holdings;
mod judge;
mod scan;
mod survey;
mod tables;
mod waiting;

pub(crate) use self::{
    holdings::{Holding, Holdings},
    judge::{Action, Loss, Problem, is_overdue, judge, missing_steps, shows_abort},
    scan::Scan,
    survey::Survey,
    tables::Table,
};
