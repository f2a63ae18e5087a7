//! Records under which settings the plans on a server connection were built. No I/O.
//!
//! # Problem
//!
//! A row-level security policy calls `tenant()`, which returns `current_setting('app.tenant')` and is wrongly declared IMMUTABLE.
//! The planner puts the result into the plan. That is harmless while each server process serves one tenant. On a shared connection,
//! the next session would read the rows of the first. A literal such as `timestamptz '2026-01-01'` in PL/pgSQL keeps a time zone in
//! the same way.
//!
//! # Rule
//!
//! Settings are tracked in a few groups. The catalog tells from which groups the plans of a statement can contain values
//! (`catalog::built_in_settings`). For each of these groups, the statement may use the plans of a connection in two cases: no other
//! session has built plans that depend on the group, or all such plans were built with the values that the session has now.
//! Otherwise the connection gets `DISCARD PLANS` first.
//!
//! | Statement | Origin afterwards | |
//! |---|---|---|
//! | session A, tenant 1 | A, tenant 1 | |
//! | session B, tenant 1 | several sessions, tenant 1 | equal values |
//! | session B, tenant 2 | B, tenant 2 | after `DISCARD PLANS` |
//! | session B, tenant 3 | B, mixed values | as on a direct connection |
//!
//! Values that pgbalancer does not know count as different from all others. The record moves with its connection to another worker,
//! and ends with `DISCARD ALL`.

use serde::{Deserialize, Serialize};

use sql::SettingGroups;

/// The origin of the plans that depend on one group of settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    /// Number of the session that has built them; `None`: several.
    session: Option<u64>,
    /// Hash of the values; `None`: they are mixed or unknown.
    values: Option<u64>,
}

/// The origins of the plans of a connection, by group of settings. `None`: no plan depends on the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanOrigins([Option<Origin>; SettingGroups::COUNT]);

/// A statement that is about to use and build plans.
pub struct PlanUse {
    /// Number of its session.
    pub session: u64,
    /// The settings that its plans can have built in.
    pub groups: SettingGroups,
    /// Hashes of the values of these groups, by their indexes; `None`: unknown.
    pub values: [Option<u64>; SettingGroups::COUNT],
}

impl PlanOrigins {
    /// Records that the statement runs on this connection. Returns false and records nothing if the statement must not use the
    /// existing plans. It can run here only after `DISCARD PLANS` and `restart`.
    #[inline]
    pub fn admit(&mut self, statement: &PlanUse) -> bool {
        let is_foreign = |index: usize| {
            let Some(origin) = self.0[index] else { return false };
            let has_equal_values = origin.values.is_some() && origin.values == statement.values[index];
            origin.session != Some(statement.session) && !has_equal_values
        };
        if statement.groups.iter().any(|(index, _)| is_foreign(index)) {
            return false;
        }
        for (index, _) in statement.groups.iter() {
            let new = Origin { session: Some(statement.session), values: statement.values[index] };
            let origin = self.0[index].get_or_insert(new);
            if origin.session != new.session {
                origin.session = None;
            }
            if origin.values != new.values {
                origin.values = None;
            }
        }
        true
    }

    /// Records that the server discards all plans before this statement.
    pub fn restart(&mut self, statement: &PlanUse) {
        *self = PlanOrigins::default();
        self.admit(statement);
    }

    /// Records that the plans may have any origin, for example because a `DISCARD PLANS` has failed.
    pub fn distrust(&mut self) {
        self.0 = [Some(Origin { session: None, values: None }); SettingGroups::COUNT];
    }

    /// Records that the plans may have been built with other values than the recorded ones, because a function may have changed a
    /// setting unnoticed.
    pub(crate) fn forget_values(&mut self) {
        for origin in self.0.iter_mut().flatten() {
            origin.values = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs statements, each with its session and its value. Returns the numbers of those that need a discard.
    fn discards(statements: &[(u64, Option<u64>)]) -> Vec<usize> {
        let mut origins = PlanOrigins::default();
        let mut found = Vec::new();
        for (number, &(session, value)) in statements.iter().enumerate() {
            let statement =
                PlanUse { session, groups: SettingGroups::OTHER, values: [value; SettingGroups::COUNT] };
            if !origins.admit(&statement) {
                origins.restart(&statement);
                found.push(number);
            }
        }
        found
    }

    #[test]
    fn equal_values_or_one_session_keep_the_plans() {
        assert_eq!(discards(&[(1, Some(7)), (2, Some(7)), (1, Some(7))]), [0; 0]);
        assert_eq!(discards(&[(1, Some(7)), (1, Some(8)), (1, None)]), [0; 0]);
    }

    #[test]
    fn other_mixed_or_unknown_values_discard_them() {
        assert_eq!(discards(&[(1, Some(7)), (2, Some(8)), (2, Some(8))]), [1]);
        assert_eq!(discards(&[(1, Some(7)), (1, Some(8)), (2, Some(8))]), [2]);
        assert_eq!(discards(&[(1, None), (2, None)]), [1]);
        assert_eq!(discards(&[(1, Some(7)), (2, Some(7)), (2, Some(8))]), [2]);
    }
}
