//! Memory for components that many sessions never need.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use crate::route::Target;
use crate::session::client::Login;
use crate::session::failover::PrimarySearch;
use crate::session::listen::Listening;
use crate::session::query::{ConsoleState, ResultCacheState};
use crate::session::replicated::Replication;
use crate::session::requests::Running;
use crate::session::state::{
    PinnedState, PreparedStatements, ReadHistory, ReportedSettings, StateCheck, TempTables, UnfinishedWrites,
};
use crate::session::stats::ProtocolLogState;

/// A component that gets memory when it is changed for the first time. Until then it has its default value.
pub(crate) struct OnDemand<T>(Option<Box<T>>);

/// A component with a default value that all sessions of a thread share.
pub(crate) trait SharedDefault: Default + 'static {
    /// Returns the default value.
    fn shared_default() -> &'static Self;
}

/// Implements `SharedDefault` for components.
macro_rules! share_defaults {
    ($($component:ty),+ $(,)?) => {
        $(impl SharedDefault for $component {
            fn shared_default() -> &'static Self {
                thread_local! {
                    static DEFAULT: &'static $component = Box::leak(Box::default());
                }
                DEFAULT.with(|value| *value)
            }
        })+
    };
}

share_defaults!(
    Login,
    Listening,
    PrimarySearch,
    ConsoleState,
    ResultCacheState,
    Replication,
    StateCheck,
    ReadHistory,
    PinnedState,
    PreparedStatements,
    ReportedSettings,
    TempTables,
    UnfinishedWrites,
    ProtocolLogState,
    VecDeque<Running>,
);

impl<T> OnDemand<T> {
    /// Returns the component if it was changed since its creation.
    #[inline]
    pub(crate) fn used(&self) -> Option<&T> {
        self.0.as_deref()
    }

    /// As above, to change it.
    #[inline]
    pub(crate) fn used_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Replaces the component; `None`: by its default value.
    pub(crate) fn replace_with(&mut self, component: Option<T>) {
        match (&mut self.0, component) {
            (Some(current), Some(new)) => **current = new,
            (current, new) => *current = new.map(Box::new),
        }
    }
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        OnDemand(None)
    }
}

impl<T: SharedDefault> Deref for OnDemand<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        match &self.0 {
            Some(component) => component,
            None => T::shared_default(),
        }
    }
}

impl<T: Default> DerefMut for OnDemand<T>
where
    OnDemand<T>: Deref<Target = T>,
{
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_gets_memory_when_it_is_changed() {
        let mut tables = OnDemand::<TempTables>::default();
        assert!(tables.is_certainly_empty() && tables.used().is_none());
        tables.mark_uncertain();
        assert!(!tables.is_certainly_empty() && tables.used().is_some());
        assert!(OnDemand::<TempTables>::default().is_certainly_empty());
    }
}
