//! Exit codes by which a child tells the supervisor whether to replace it.

/// Exit code of a child that exits on purpose, to be replaced at once.
pub const RESTART: i32 = 1;

/// Exit code of a child that must not be replaced.
pub const NO_RESTART: i32 = 2;

/// Exit code of a child that cannot work: it is restarted, and nothing else is stopped.
pub const FAILED: i32 = 4;
