//! Memory for components that many sessions never need.

use std::ops::{Deref, DerefMut};

/// A component that gets memory when it is changed for the first time. Until then it has its default value.
pub(crate) struct OnDemand<T>(Option<Box<T>>);

/// A component with a default value that all sessions of a thread share.
pub(crate) trait SharedDefault: Default + 'static {
    /// Returns the default value.
    fn shared_default() -> &'static Self;
}

impl<T> OnDemand<T> {
    /// Returns the component if it was changed since its creation.
    #[inline]
    pub(super) fn used(&self) -> Option<&T> {
        self.0.as_deref()
    }

    /// Returns the component for a further change, if it was changed since its creation.
    #[inline]
    pub(super) fn used_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Replaces the component; `None`: by its default value.
    pub(super) fn replace_with(&mut self, component: Option<T>) {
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

/// Implements `SharedDefault` for a component.
macro_rules! share_default {
    ($component:ty) => {
        impl $crate::session::on_demand::SharedDefault for $component {
            fn shared_default() -> &'static Self {
                thread_local! {
                    static DEFAULT: &'static $component = Box::leak(Box::default());
                }
                DEFAULT.with(|value| *value)
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    share_default!(Vec<u8>);

    #[test]
    fn memory_is_taken_by_the_first_change() {
        let mut bytes = OnDemand::<Vec<u8>>::default();
        assert!(bytes.is_empty() && bytes.used().is_none());
        bytes.push(1);
        assert_eq!(bytes.used(), Some(&vec![1]));
        assert!(OnDemand::<Vec<u8>>::default().is_empty());
        bytes.replace_with(None);
        assert!(bytes.used().is_none());
    }
}
