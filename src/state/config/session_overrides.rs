//! Parameters that a session overrides with `PGPOOL SET` and `PGPOOL RESET`.

use thiserror::Error;

use super::param::{Change, Param};
use super::value::Value;
use super::{Config, show};

/// Parameter values set by a session.
#[derive(Clone, Default)]
pub struct SessionOverrides {
    set: Vec<(&'static Param, Value)>,
}

/// Why a value was not set. The texts are those of pgpool-II, as tools depend on them.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SetError {
    #[error("unrecognized configuration parameter \"{0}\"")]
    Unknown(String),
    /// The parameter cannot be changed by a session.
    #[error("invalid Context, value for parameter \"{0}\" cannot be changed")]
    NotChangeable(String),
    #[error("permission denied to set parameter \"{0}\"")]
    NotPermitted(String),
    /// The value is invalid; `why` has the reason and the valid values.
    #[error("invalid value for parameter \"{name}\": \"{value}\"")]
    Invalid {
        /// Name of the parameter.
        name: String,
        /// Value as given.
        value: String,
        /// Continuation of the error text.
        why: String,
    },
}

impl SessionOverrides {
    /// Sets a parameter, or resets it to the configured value if `value` is `None`.
    ///
    /// # Errors
    /// The parameter is unknown, this session may not change it, or the value is invalid.
    pub fn change(&mut self, name: &str, value: Option<&str>, is_superuser: bool) -> Result<(), SetError> {
        let (param, _) = show::find(name).ok_or_else(|| SetError::Unknown(name.to_owned()))?;
        match param.change {
            Change::Init | Change::Reload => return Err(SetError::NotChangeable(name.to_owned())),
            Change::Superuser if value.is_some() && !is_superuser => {
                return Err(SetError::NotPermitted(name.to_owned()));
            }
            Change::Session | Change::Superuser => {}
        }
        let value = value.map(|text| parse(param, text)).transpose()?;
        self.set.retain(|(of, _)| of.name != param.name);
        self.set.extend(value.map(|value| (param, value)));
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.set.is_empty()
    }

    /// Returns the configuration of the session: `base` with its overrides.
    pub fn apply_to(&self, base: &Config) -> Config {
        let mut config = base.clone();
        for (param, value) in &self.set {
            (param.field_mut)(&mut config).set(None, Some(value.clone()));
            config.follows_instances &= param.name != "read_after_write";
        }
        config
    }
}

fn parse(param: &Param, text: &str) -> Result<Value, SetError> {
    param.spec.kind.parse(text).map_err(|why| SetError::Invalid {
        name: param.name.to_owned(),
        value: text.to_owned(),
        why,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn set_value_applies_until_reset() {
        let seconds = |count| Some(Duration::from_secs(count));
        let base = Config { client_idle_limit: seconds(7), ..Config::default() };
        let mut own = SessionOverrides::default();
        own.change("LOG_statement", Some("on"), true).unwrap();
        own.change("client_idle_limit", Some("5min"), true).unwrap();
        own.change("client_idle_limit", Some("6min"), true).unwrap();
        let config = own.apply_to(&base);
        assert!(config.log_statement && config.client_idle_limit == seconds(360));
        own.change("client_idle_limit", None, true).unwrap();
        assert_eq!(own.apply_to(&base).client_idle_limit, seconds(7));
        own.change("log_statement", None, true).unwrap();
        assert!(own.is_empty() && own.apply_to(&base) == base);
    }

    #[test]
    fn invalid_set_is_rejected_without_effect() {
        let mut own = SessionOverrides::default();
        for (name, value, expected) in [
            ("nosuch", "1", "unrecognized configuration parameter \"nosuch\""),
            ("port", "1", "invalid Context, value for parameter \"port\" cannot be changed"),
            (
                "sr_check_period",
                "1",
                "invalid Context, value for parameter \"sr_check_period\" cannot be changed",
            ),
            (
                "backend_weight1",
                "1",
                "invalid Context, value for parameter \"backend_weight1\" cannot be changed",
            ),
            ("log_statement", "perhaps", "invalid value for parameter \"log_statement\": \"perhaps\""),
            ("client_idle_limit", "-1", "invalid value for parameter \"client_idle_limit\": \"-1\""),
            ("client_min_messages", "loud", "invalid value for parameter \"client_min_messages\": \"loud\""),
        ] {
            assert_eq!(own.change(name, Some(value), true).unwrap_err().to_string(), expected);
        }
        assert!(own.is_empty());
    }
}
