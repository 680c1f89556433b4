//! Released names that the product itself no longer uses. Each is a thin wrapper of a live type.

mod built_in;
mod deprecated;

pub use built_in::BuiltIn;
pub use deprecated::*;
