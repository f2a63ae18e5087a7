//! Statements that a read-only session must not send. The server rejects all other writes itself.

use super::{Kind, SetConfig, Statement, is_false};

/// Setting that makes the connections of such a session read-only on a primary, too.
pub const READ_ONLY_SETTING: &str = "default_transaction_read_only";

/// Built-in functions that a standby rejects, but not the read-only transactions of every version.
const WRITING_FUNCTIONS: [&str; 10] = [
    "lo_creat",
    "lo_create",
    "lo_from_bytea",
    "lo_import",
    "lo_put",
    "lo_truncate",
    "lo_truncate64",
    "lo_unlink",
    "lowrite",
    "pg_notify",
];

impl Statement {
    /// True if it asks for write access, or may have effects although its transaction is read-only.
    pub fn may_bypass_read_only(&self) -> bool {
        let allows_writes = |name: &str, value: Option<&str>| {
            (name.eq_ignore_ascii_case(READ_ONLY_SETTING) && value.is_some_and(is_false))
                || (name.eq_ignore_ascii_case("transaction_read_only") && value.is_none_or(is_false))
        };
        match &self.kind {
            kind if kind.ends_read_only_default() => false,
            Kind::Begin(options) | Kind::SetTransaction { options, .. } => options.read_only == Some(false),
            Kind::Set { name, value, .. } => allows_writes(name, value.as_deref()),
            Kind::Reset { name } => allows_writes(name, None),
            Kind::Ddl | Kind::Vacuum | Kind::Listen(_) | Kind::Notify => true,
            Kind::PrepareTransaction | Kind::CommitPrepared | Kind::RollbackPrepared => true,
            Kind::Lock { mode_conflicts_with_writes } => *mode_conflicts_with_writes,
            Kind::Explain { analyze: false, .. } => false,
            Kind::Explain { inner, .. } => !inner.written.is_empty() || inner.may_bypass_read_only(),
            Kind::Prepare { inner, .. } | Kind::Declare { inner, .. } => inner.may_bypass_read_only(),
            _ if self.functions.iter().any(|function| WRITING_FUNCTIONS.contains(&&*function.name)) => true,
            _ => self.set_config.iter().any(|call| match call {
                SetConfig::Known { name, value, .. } => allows_writes(name, Some(value)),
                SetConfig::Unknown { name, .. } => {
                    name.as_ref().is_some_and(|name| allows_writes(name, Some("off")))
                }
            }),
        }
    }
}

impl Kind {
    /// True if it turns `default_transaction_read_only` off for the session, which a standby accepts.
    pub fn ends_read_only_default(&self) -> bool {
        match self {
            Kind::SetTransaction { session: true, options } => options.read_only == Some(false),
            Kind::Set { name, local: false, value: Some(value) } => {
                &**name == READ_ONLY_SETTING && is_false(value)
            }
            _ => false,
        }
    }
}
