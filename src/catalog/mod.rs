//! What the system catalog says about relations and functions, cached for routing.

pub mod relcache;
