//! What the system catalog says about relations and functions, cached for routing.

pub mod extensions;
pub mod found_state;
pub mod known_functions;
pub mod left_state;
pub mod relcache;
