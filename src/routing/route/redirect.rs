//! Redirect preference lists: where the reads of a user, database or application go.

use super::{PatternList, RouteConfig};
use state::config::{Redirect, RedirectTo};

/// One list, with compiled patterns.
#[derive(Clone, Debug, Default)]
pub struct Redirects {
    items: Vec<(PatternList, Preference)>,
}

/// Preferred node of a session.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Preference {
    /// The preferred node or role.
    pub to: RedirectTo,
    /// Share of the reads that go there, 0 to 1.
    pub weight: f64,
}

impl Redirects {
    /// Compiles the items of a list.
    pub fn new(items: &[Redirect]) -> Redirects {
        let prepare = |item: &Redirect| {
            let pattern = PatternList::new(&[&item.pattern]).ok()?;
            Some((pattern, Preference { to: item.to, weight: item.weight }))
        };
        Redirects { items: items.iter().filter_map(prepare).collect() }
    }

    /// Returns the preference of the first item that matches.
    fn find(&self, name: &str) -> Option<Preference> {
        self.items.iter().find(|(pattern, _)| pattern.matches(name)).map(|(_, preference)| *preference)
    }
}

/// Returns the node or role that `app_name_redirect_preference_list` names for an application.
pub fn application_preference(config: &RouteConfig, application: &str) -> Option<RedirectTo> {
    config.redirects.application.find(application).map(|preference| preference.to)
}

/// Returns the preference for a session, from the lists for application, database and user, in this order.
pub fn preference(config: &RouteConfig, user: &str, database: &str, application: &str) -> Option<Preference> {
    let lists = &config.redirects;
    lists
        .application
        .find(application)
        .or_else(|| lists.database.find(database))
        .or_else(|| lists.user.find(user))
}
