//! This crate has no code. Cargo compiles a dependency, and all that use it, again for each set of its features. So the manifest
//! turns on those that only tests or `--all-features` would add, and `tools/checks/trees.py` names any that it lacks.
//!
//! No crate depends on this one, so `cargo install` and the packages are built without it.
