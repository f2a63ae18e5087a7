//! What a worker has learned about each statement: its cached route, whether to prepare it, and the size of its batches.

mod batch_limit;
pub mod preparation;
pub mod prepared_form;
pub mod route_cache;
pub mod stalls;
