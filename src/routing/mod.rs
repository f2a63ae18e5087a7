//! Where a statement may run.

pub mod cache;
pub mod catalog;
pub mod parser;
pub mod route;
pub mod statement;
pub mod trace;
