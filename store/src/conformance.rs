//! Conformance checks for [`Index`](crate::Index) and [`Files`](crate::Files), run on both the simulated and the real implementations.

pub(crate) mod file_checks;
pub(crate) mod index_checks;
