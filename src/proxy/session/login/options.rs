//! Turns startup options into settings, so that clients with different ones share their connections.
//!
//! A server rejects a wrong option at the login. So only those that cannot be wrong are left out of the login: custom settings
//! and a well-formed `search_path`, by which applications choose a tenant. The others become settings after it.

use std::rc::Rc;

use super::{Login, LoginPhase};
use crate::pool::{Key, KnownLogin, LoginNeed, ServerParameters};
use crate::session::client::Ctx;
use routing::catalog::scope::{LoginDefaults, SessionPath};
use routing::route::Mode;
use sql::is_placeholder;

/// Options that stay with the connection: SET cannot give them the same effect, or a driver sends them for all its clients.
const KEPT: &str = "application_name client_encoding datestyle default_transaction_isolation default_transaction_read_only \
    extra_float_digits idle_session_timeout ignore_system_indexes intervalstyle jit_debugging_support jit_profiling_support \
    local_preload_libraries log_connections log_disconnections post_auth_delay role seed session_authorization \
    session_preload_libraries standard_conforming_strings temp_buffers temp_tablespaces timezone transaction_deferrable transaction_isolation \
    transaction_read_only";

/// Settings that pgbouncer 1.26 tracks for each client, and so applies although `ignore_startup_parameters` has `options`.
const TRACKED: &str = "application_name client_encoding datestyle default_transaction_read_only intervalstyle scram_iterations \
    search_path session_authorization standard_conforming_strings timezone";

/// With more options, all stay with the connection.
const MAX_OPTIONS: usize = 50;

type Options = Vec<(String, String)>;

impl Login {
    /// Moves options from the key of the client to its settings. `is_accepted`: a server has accepted the key
    /// for an ordinary user, so that the options need no privilege that SET ROLE would take away.
    pub(super) fn move_options(&mut self, ctx: &mut Ctx<'_>, is_accepted: bool) {
        let key = ctx.client.key();
        // `database_connect_query` and login triggers must override the options.
        if !ctx.config.shares_connections()
            || ctx.routes.mode == Mode::Raw
            || key.is_replication()
            || key.connect_query().is_some()
            || key.defaults.has_login_trigger()
        {
            return;
        }
        let Some(all) = expand(&key.options).filter(|all| all.len() <= MAX_OPTIONS) else { return };
        // A role may lack the privilege for the other options.
        let is_accepted =
            is_accepted && all.iter().all(|(name, _)| !matches!(&**name, "role" | "session_authorization"));
        let is_movable = |(name, value): &(String, String)| {
            name.is_ascii()
                && value.is_ascii()
                && match &**name {
                    "search_path" => value.split(',').all(is_schema),
                    name if name.contains('.') => is_placeholder(name) && name.len() < 64,
                    name => is_accepted && !KEPT.split(' ').any(|it| it == name),
                }
        };
        let (moved, options): (Options, Options) = all.into_iter().partition(is_movable);
        if !moved.is_empty() {
            self.startup_settings.extend(moved);
            let key = Rc::new(Key { options, ..Key::clone(key) });
            ctx.client.set_key(ctx.pool.known.keys.share(key));
            // No session will use a connection with the former key.
            while let Some(link) = self.core.servers.links().first() {
                self.core.servers.discard(ctx, link.node());
            }
        }
    }

    /// Returns the moved options to the key if a login trigger must see them. Returns true if the login begins again.
    pub(super) fn return_options(&mut self, ctx: &mut Ctx<'_>, login: &KnownLogin) -> bool {
        if self.startup_settings.is_empty()
            || !login.defaults.has_login_trigger()
            || !matches!(self.phase, LoginPhase::AwaitingServer { .. })
        {
            return false;
        }
        self.core.servers.release_login_servers(ctx);
        let mut key = Key::clone(ctx.client.key());
        key.options.append(&mut self.startup_settings);
        key.options.sort();
        ctx.client.set_key(ctx.pool.known.keys.share(Rc::new(key)));
        ctx.client.require_login(LoginNeed::None);
        ctx.client.wake();
        true
    }

    /// Returns the defaults of a login together with the startup settings, and adds these to the reported parameters.
    pub(super) fn with_startup_settings(
        &mut self,
        path: &Rc<SessionPath>,
        parameters: &mut ServerParameters,
    ) -> Rc<SessionPath> {
        if self.startup_settings.is_empty() {
            return Rc::clone(path);
        }
        let startup_settings = std::mem::take(&mut self.startup_settings);
        for (name, value) in &startup_settings {
            if parameters.get(name).is_some() {
                parameters.set(name.as_bytes(), value.as_bytes());
            }
        }
        SessionPath::new(
            Rc::new(LoginDefaults { startup_settings, ..LoginDefaults::clone(&path.login) }),
            path.path.clone(),
        )
    }
}

/// Returns each setting once, sorted, with those inside the option `options`. `None`: that has switches other than `-c` and `--`.
fn expand(options: &Options) -> Option<Options> {
    let mut settings = std::collections::BTreeMap::new();
    let mut words =
        options.iter().filter(|(name, _)| name == "options").flat_map(|(_, line)| split_words(line));
    while let Some(word) = words.next() {
        let pair = match word.strip_prefix("-c") {
            Some("") => words.next()?,
            rest => rest.or(word.strip_prefix("--"))?.to_owned(),
        };
        let (name, value) = pair.split_once('=')?;
        let name = name.replace('-', "_").to_ascii_lowercase();
        // In a startup packet these names have another meaning, which a client must not get past its authentication.
        if matches!(&*name, "" | "user" | "database" | "options" | "replication" | "application_name")
            || name.starts_with("_pq_.")
        {
            return None;
        }
        settings.insert(name, value.to_owned());
    }
    for (name, value) in options.iter().filter(|(name, _)| name != "options") {
        let name = name.to_ascii_lowercase();
        if matches!(&*name, "user" | "database" | "options" | "replication") {
            return None;
        }
        settings.insert(name, value.clone());
    }
    Some(settings.into_iter().collect())
}

/// Removes the options that `ignore_startup_parameters` lists, also from inside the option `options`.
///
/// The rules are those of pgbouncer (`set_startup_options`). The case of a listed name counts. `options` stands for all settings
/// inside it except the tracked ones, to which `!name` adds. A replication connection keeps its `options`.
pub(super) fn remove_ignored(options: &mut Options, listed: &[String], is_replication: bool) {
    if listed.is_empty() {
        return;
    }
    let is_listed = |name: &str| listed.iter().any(|it| it == name);
    let is_tracked = |name: &str| {
        let extra = listed.iter().filter_map(|it| it.strip_prefix('!'));
        TRACKED.split(' ').chain(extra).any(|it| it.eq_ignore_ascii_case(name))
    };
    let is_kept = |name: &str| !is_listed(name) && (is_tracked(name) || !is_listed("options"));
    options.retain_mut(|(name, value)| {
        if name != "options" {
            return !is_listed(name);
        }
        if !is_replication {
            *value = filter_switches(value, is_kept);
        }
        !value.is_empty()
    });
}

/// Returns the switches of a line whose settings are kept. A switch other than `-c` and `--` has the empty name.
fn filter_switches(line: &str, is_kept: impl Fn(&str) -> bool) -> String {
    let mut kept = String::new();
    let mut words = split_words(line).into_iter();
    while let Some(mut word) = words.next() {
        if word == "-c" {
            word.extend(words.next());
        }
        let pair = word.strip_prefix("-c").or(word.strip_prefix("--"));
        if is_kept(pair.and_then(|pair| pair.split('=').next()).unwrap_or_default()) {
            if !kept.is_empty() {
                kept.push(' ');
            }
            for letter in word.chars() {
                if letter == '\\' || letter.is_ascii_whitespace() {
                    kept.push('\\');
                }
                kept.push(letter);
            }
        }
    }
    kept
}

/// Adds a default of the database, as far as the client has no own value.
pub(super) fn add_default(options: &mut Options, name: &str, default: &str) {
    if !has_setting(options, name) {
        options.push((name.to_owned(), default.to_owned()));
    } else if name == "datestyle"
        && let Some((_, own)) = expand(options).into_iter().flatten().find(|(it, _)| it == name)
    {
        options.retain(|(it, _)| !it.eq_ignore_ascii_case(name));
        options.push((name.to_owned(), complete_date_style(own, default)));
    }
}

/// `DateStyle` has a format and an order. Takes the part that `own` lacks from `default`: JDBC sends only `ISO`.
fn complete_date_style(mut own: String, default: &str) -> String {
    let parts = |value: &str| {
        let value = value.to_ascii_lowercase();
        let find = |words: &[&'static str]| words.iter().copied().find(|word| value.contains(word));
        let format = find(&["iso", "sql", "postgres", "german"]);
        let order = find(&["ymd", "dmy", "mdy", "noneuro", "euro", "us"]);
        [format, order.or((format == Some("german")).then_some("dmy"))]
    };
    for pair in parts(&own).into_iter().zip(parts(default)) {
        if let (None, Some(part)) = pair {
            own = if own.trim().is_empty() { part.to_owned() } else { format!("{own}, {part}") };
        }
    }
    own
}

/// True if the client asks for a value of this setting, whose name is in lower case.
fn has_setting(options: &Options, setting: &str) -> bool {
    let mut texts = options.iter().map(|(name, value)| if name == "options" { value } else { name });
    texts.any(|text| {
        let text = text.to_ascii_lowercase().replace("--", " ").replace("-c", " ").replace('-', "_");
        text.split(|it: char| it == '=' || it.is_ascii_whitespace()).any(|word| word == setting)
    })
}

/// Splits a line at white space. A backslash escapes the next character.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => word.extend(letters.next()),
            _ if letter.is_ascii_whitespace() => words.push(std::mem::take(&mut word)),
            _ => word.push(letter),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

fn is_schema(item: &str) -> bool {
    let item = item.trim_matches(' ');
    let name = item.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(item);
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"')
}

/// True if the startup options, `database_connect_query` or a login trigger may set `synchronous_commit`.
pub(super) fn may_change_commits(key: &Key) -> bool {
    // A hyphen may follow in place of the underscore.
    const WORD: &[u8] = b"synchronous";
    let mut texts = key
        .options
        .iter()
        .flat_map(|(name, value)| [&**name, &**value])
        .chain(key.connect_query())
        .chain(key.defaults.trigger_settings().map(|(name, _)| name));
    texts.any(|text| text.as_bytes().windows(WORD.len()).any(|part| part.eq_ignore_ascii_case(WORD)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(line: &str) -> Option<String> {
        let options =
            vec![("DateStyle".to_owned(), "ISO".to_owned()), ("options".to_owned(), line.to_owned())];
        Some(expand(&options)?.iter().map(|(name, value)| format!("{name}={value};")).collect())
    }

    #[test]
    fn later_options_win() {
        assert_eq!(
            expanded(r"-c a.b=1 -ca.b=x\ y  --work-mem=1MB -c datestyle=SQL").unwrap(),
            "a.b=x y;datestyle=ISO;work_mem=1MB;"
        );
    }

    #[test]
    fn other_switches_and_names_of_the_protocol_are_left_to_the_server() {
        for line in ["-e", "-c", "-c a", "-c user=other", "--Database=other", "-c replication=database"] {
            assert_eq!(expanded(line), None, "{line}");
        }
    }
}
