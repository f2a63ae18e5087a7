//! Pool settings of single users (`user_pool_mode_list` and others). They override those of the table of databases.
//!
//! A pool belongs to the user on the servers, so `database_user` counts instead of the client's user.

use std::collections::BTreeMap;

use super::lists::{limits, modes};
use super::{Config, PoolMode};

/// The values that a user has of its own.
#[derive(Clone, Copy, Debug, Default)]
pub struct UserPool {
    pub mode: Option<PoolMode>,
    pub size: Option<u64>,
    pub reserve: Option<u64>,
}

impl Config {
    /// Returns all users with values of their own.
    pub fn user_pools(&self) -> BTreeMap<String, UserPool> {
        // The first item of a name counts.
        let mut pools = BTreeMap::<String, UserPool>::new();
        for (user, mode) in modes(&self.user_pool_mode_list) {
            pools.entry(user.to_owned()).or_default().mode.get_or_insert(mode);
        }
        for (user, size) in limits(&self.user_pool_size_list) {
            pools.entry(user.to_owned()).or_default().size.get_or_insert(size);
        }
        for (user, reserve) in limits(&self.user_reserve_pool_size_list) {
            pools.entry(user.to_owned()).or_default().reserve.get_or_insert(reserve);
        }
        pools
    }

    /// Returns the mode from `user_pool_mode_list` for a client of this row in the table of databases.
    pub fn user_pool_mode(&self, row: Option<usize>, user: &str) -> Option<PoolMode> {
        let fixed = row.map(|row| self.database_user.get(row).as_str()).filter(|name| !name.is_empty());
        modes(&self.user_pool_mode_list)
            .find(|(name, _)| *name == fixed.unwrap_or(user))
            .map(|(_, mode)| mode)
    }

    /// True if some sessions may have another mode than `pool_mode`.
    pub fn may_override_pool_mode(&self) -> bool {
        self.has_database_table() || !self.user_pool_mode_list.is_empty()
    }
}
