//! The text that `pgbalancer URL` prints when clients can connect: five lines for a person, all details for a log.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use super::draft::{Draft, OPERATOR};
use super::login::Login;
use super::servers::{Absent, FoundServer};
use super::{Options, advice};
use auth::login_link::{LIFETIME, LoginLink};
use base::sys::host::is_own_address;
use daemon::supervisor::Launch;

/// The facts of a start.
pub(super) struct Greeting<'a> {
    pub(super) options: &'a Options,
    pub(super) launch: &'a Launch,
    pub(super) draft: &'a Draft,
    pub(super) login: &'a Login,
    pub(super) servers: &'a [FoundServer],
    pub(super) absent: &'a [Absent],
}

impl Greeting<'_> {
    /// Returns the text, and the login link if the text has one. At a terminal, also moves the log to a file.
    pub(super) fn prepare(&self) -> io::Result<(String, Option<LoginLink>)> {
        let warnings = advice::warnings(self.servers, self.absent, self.login, self.draft);
        if !self.is_for_person() {
            return Ok((self.for_log(&warnings), None));
        }
        let link = self.can_use_link().then(|| LoginLink::new(OPERATOR)).transpose()?;
        let log = self.divert_log()?;
        Ok((warnings + &self.for_person(link.as_ref(), log.as_deref()), link))
    }

    /// True if the text reaches a terminal and no log.
    fn is_for_person(&self) -> bool {
        // The log collector takes over standard output. The manager of a container also records its terminal.
        io::stdout().is_terminal() && !self.draft.config.logging_collector && !self.launch.is_container
    }

    fn can_use_link(&self) -> bool {
        let config = &self.draft.config;
        config.rest_api_enabled
            && config.rest_api_auth_file.is_empty()
            && is_own_address(self.draft.dashboard_host())
    }

    /// Moves the log to a file and returns its path, unless the user has redirected or configured the log.
    fn divert_log(&self) -> io::Result<Option<PathBuf>> {
        let is_configured =
            self.launch.debug || self.options.settings.iter().any(|it| it.starts_with("log_"));
        if is_configured || !io::stderr().is_terminal() {
            return Ok(None);
        }
        let path = self.launch.config_path.with_file_name("pgbalancer.log");
        base::log::keep_terminal_quiet(File::options().create_new(true).append(true).open(&path)?);
        Ok(Some(path))
    }

    fn for_person(&self, link: Option<&LoginLink>, log: Option<&Path>) -> String {
        let servers = self.servers.iter().map(|it| format!("{} ({})", it.address, it.role()));
        let servers: Vec<_> =
            servers.chain(self.absent.iter().map(|it| format!("{} (no answer)", it.address))).collect();
        let mut text = format!("pgbalancer serves {}. Ctrl-C stops it.\n", servers.join(", "));
        if let Some(form) = self.draft.client_urls(self.login).first() {
            text += &format!("Clients:   {}  ({})\n", form.url, form.drivers);
        }
        text += &self.describe_dashboard(link);
        text.extend(log.map(|path| format!("Log:       {}\n", path.display())));
        text
    }

    fn for_log(&self, warnings: &str) -> String {
        format!(
            "\n{}{warnings}\n{}           Each client logs in with its own user and password.\n{}\nCtrl-C stops pgbalancer.\n",
            advice::list_nodes(self.servers, self.absent),
            self.draft.describe_clients(self.login),
            self.describe_dashboard(None),
        )
    }

    fn describe_dashboard(&self, link: Option<&LoginLink>) -> String {
        let config = &self.draft.config;
        let url = self.draft.dashboard_url();
        let account = match &self.options.administrator {
            _ if !config.rest_api_auth_file.is_empty() => format!("a user of {}", config.rest_api_auth_file),
            Some((name, _)) => format!("{name}, with PGPOOL_PCP_PASSWORD"),
            None => format!(
                "{OPERATOR}, with the password in {}",
                self.launch.config_path.with_file_name("pcppass").display()
            ),
        };
        match link {
            _ if !config.rest_api_enabled => String::new(),
            Some(link) => format!(
                "Dashboard: {url}{}  (once, for {} min)\n           later as {account}\n",
                link.fragment(),
                LIFETIME.as_secs() / 60
            ),
            None => format!("Dashboard: {url}\n           Log in as {account}\n"),
        }
    }
}
