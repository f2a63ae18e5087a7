//! Parameters that a server has reported (ParameterStatus).

use std::rc::Rc;

use state::shm::PgRole;

/// Names and values in the order of the reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ServerParameters(Rc<Vec<(Vec<u8>, Vec<u8>)>>);

impl ServerParameters {
    /// True if the server has reported that the current role is a superuser.
    pub fn is_superuser(&self) -> bool {
        self.get("is_superuser") == Some(b"on")
    }

    /// Returns whether the server is a primary or a standby. PostgreSQL 13 does not report that.
    pub(crate) fn role(&self) -> PgRole {
        match self.get("in_hot_standby") {
            Some(b"on") => PgRole::Standby,
            Some(b"off") => PgRole::Primary,
            _ => PgRole::Unknown,
        }
    }

    /// Returns the value of a parameter; upper and lower case of its name are equal.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let mut all = self.0.iter();
        all.find(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| &**value)
    }

    /// True if both share their memory, so that no value can differ. This is only a shortcut: false does not mean that a value
    /// differs.
    #[inline]
    pub(crate) fn is_copy_of(&self, other: &ServerParameters) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the major version of the server, if it has reported it.
    pub fn major_version(&self) -> Option<u32> {
        let digits = self.get("server_version")?.split(|byte| !byte.is_ascii_digit()).next()?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    }

    /// Returns names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Sets a value; returns whether it has changed.
    pub fn set(&mut self, name: &[u8], value: &[u8]) -> bool {
        let position = self.0.iter().position(|(known, _)| known == name);
        if position.and_then(|at| self.0.get(at)).is_some_and(|(_, old)| old == value) {
            return false;
        }
        let all = Rc::make_mut(&mut self.0);
        match position.and_then(|at| all.get_mut(at)) {
            Some((_, old)) => value.clone_into(old),
            None => all.push((name.to_vec(), value.to_vec())),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_copy_leaves_the_original() {
        let mut first = ServerParameters::default();
        assert!(first.set(b"TimeZone", b"UTC") && !first.set(b"TimeZone", b"UTC"));
        let mut second = first.clone();
        second.set(b"TimeZone", b"CET");
        assert_eq!((first.get("timezone"), second.get("timezone")), (Some(&b"UTC"[..]), Some(&b"CET"[..])));
    }
}
