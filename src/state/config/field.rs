//! Untyped access to the fields of `Config`, through which all parameters are read and written. `PerNode` is
//! the field type of a parameter that can have values per node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::value::Value;

/// Type of a single parameter value.
pub trait Field: Clone {
    /// Converts to an untyped value.
    fn to_value(&self) -> Value;
    /// Converts from an untyped value; `None` if it is of another type.
    fn from_value(value: Value) -> Option<Self>;
}

macro_rules! field {
    ($type:ty, $variant:ident) => {
        impl Field for $type {
            fn to_value(&self) -> Value {
                Value::$variant(self.clone())
            }

            fn from_value(value: Value) -> Option<Self> {
                match value {
                    Value::$variant(value) => Some(value),
                    _ => None,
                }
            }
        }
    };
}

field!(bool, Bool);
field!(i64, Int);
field!(f64, Float);
field!(String, Text);
field!(Vec<String>, List);
// `None` means that the parameter is off or has no limit.
field!(Option<Duration>, Time);

/// A time that has no special value; the number for "never" means zero.
impl Field for Duration {
    fn to_value(&self) -> Value {
        Value::Time((!self.is_zero()).then_some(*self))
    }

    fn from_value(value: Value) -> Option<Self> {
        <Option<Duration>>::from_value(value).map(Option::unwrap_or_default)
    }
}

/// A value that nodes can override: `health_check_period`, `health_check_period1`.
#[derive(Clone, Debug, PartialEq)]
pub struct PerNode<T> {
    common: T,
    /// Shared, because each row of the table of databases has a copy of the configuration.
    nodes: Arc<BTreeMap<usize, T>>,
}

impl<T> PerNode<T> {
    /// Returns the value for a node: its own, or else the common one.
    pub fn get(&self, id: usize) -> &T {
        self.nodes.get(&id).unwrap_or(&self.common)
    }

    /// Returns the value that is set with this number.
    pub fn own(&self, id: usize) -> Option<&T> {
        self.nodes.get(&id)
    }

    /// Returns the values that are set with a number, in order.
    pub fn own_values(&self) -> impl Iterator<Item = (usize, &T)> {
        self.nodes.iter().map(|(id, value)| (*id, value))
    }

    /// True if the node has its own value.
    pub fn is_set(&self, id: usize) -> bool {
        self.nodes.contains_key(&id)
    }

    /// Returns the nodes that have their own value, in order.
    pub fn ids(&self) -> impl Iterator<Item = usize> {
        self.nodes.keys().copied()
    }
}

/// A field of `Config`.
pub trait ConfigField {
    /// Creates a field with `value`; `None` if it is of another type.
    fn with_value(value: Value) -> Option<Self>
    where
        Self: Sized;
    /// Returns the value for a node, or the common value.
    fn get(&self, id: Option<usize>) -> Value;
    /// Stores a value; ignored if it is of another type. `None` removes the value of the node.
    fn set(&mut self, id: Option<usize>, value: Option<Value>);
    /// Returns the nodes that have their own value.
    fn ids(&self) -> Vec<usize>;
    /// True if the node has its own value.
    fn has_own(&self, _id: usize) -> bool {
        false
    }
}

impl<T: Field> ConfigField for T {
    fn with_value(value: Value) -> Option<Self> {
        T::from_value(value)
    }

    fn get(&self, _: Option<usize>) -> Value {
        self.to_value()
    }

    fn set(&mut self, _: Option<usize>, value: Option<Value>) {
        if let Some(value) = value.and_then(T::from_value) {
            *self = value;
        }
    }

    fn ids(&self) -> Vec<usize> {
        Vec::new()
    }
}

impl<T: Field> ConfigField for PerNode<T> {
    fn with_value(value: Value) -> Option<Self> {
        T::from_value(value).map(|common| PerNode { common, nodes: Arc::default() })
    }

    fn get(&self, id: Option<usize>) -> Value {
        id.and_then(|id| self.nodes.get(&id)).unwrap_or(&self.common).to_value()
    }

    fn set(&mut self, id: Option<usize>, value: Option<Value>) {
        match (id, value.map(T::from_value)) {
            (Some(id), None) => {
                Arc::make_mut(&mut self.nodes).remove(&id);
            }
            (Some(id), Some(Some(value))) => {
                Arc::make_mut(&mut self.nodes).insert(id, value);
            }
            (None, Some(Some(value))) => self.common = value,
            (None, None) | (_, Some(None)) => {}
        }
    }

    fn ids(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    fn has_own(&self, id: usize) -> bool {
        self.is_set(id)
    }
}
