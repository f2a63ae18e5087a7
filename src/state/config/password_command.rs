//! Settings for passwords that expire (`backend_password_*`).

use std::time::Duration;

use super::{BackendSslmode, Config, ConfigError};
use crate::config::load::ConfigBuilder;
use base::types::NodeId;

/// Command that prints the passwords for logins to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordCommand {
    pub line: String,
    /// Users whose passwords it prints.
    pub users: Vec<String>,
    /// Time for which a password is valid.
    pub lifetime: Duration,
}

impl Config {
    /// Returns the command for a node; `None` if the passwords come from pool_passwd only.
    pub fn password_command(&self, node: NodeId) -> Option<PasswordCommand> {
        let line = self.backend_password_command.get(node);
        (!line.is_empty()).then(|| PasswordCommand {
            line: line.clone(),
            users: self.backend_password_users.clone(),
            lifetime: self.backend_password_lifetime,
        })
    }
}

/// Checks that the passwords are sent only to servers with a verified certificate.
pub(super) fn check(builder: &ConfigBuilder) -> Vec<ConfigError> {
    let config = &builder.config;
    let verified = [BackendSslmode::VerifyCa, BackendSslmode::VerifyFull];
    let is_unsafe = |node: &NodeId| {
        !config.backend_password_command.get(*node).is_empty()
            && !verified.contains(config.backend_sslmode.get(*node))
    };
    let nodes = config.backends().into_iter().map(|backend| backend.id).filter(is_unsafe);
    let mut errors: Vec<ConfigError> = nodes
        .map(|node| ConfigError {
            place: builder.place("backend_password_command").cloned(),
            text: format!(
                "backend_password_command needs backend_sslmode{node} = verify-full or verify-ca, so that only the \
                 real server gets the password"
            ),
        })
        .collect();
    let has_command = config.backends().iter().any(|backend| backend.password_command.is_some());
    if has_command && config.backend_password_users.is_empty() {
        errors.push(ConfigError {
            place: builder.place("backend_password_command").cloned(),
            text:
                "backend_password_command needs backend_password_users, the users whose passwords it prints"
                    .to_owned(),
        });
    }
    errors
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use crate::config::parse_text;

    fn errors(settings: &str) -> Vec<String> {
        let text = format!("backend_hostname0 = 'a'\nbackend_hostname1 = 'b'\n{settings}");
        let read = |_: &Path| Err(io::ErrorKind::NotFound.into());
        let invalid = parse_text(&text, Path::new("x"), &read).err();
        invalid.iter().flat_map(|invalid| &invalid.errors).map(ToString::to_string).collect()
    }

    #[test]
    fn command_needs_verified_servers_and_users() {
        let command = "backend_password_command = 'echo x'\n";
        let users = "backend_password_users = 'app'\n";
        let verified = "backend_sslmode0 = 'verify-full'\nbackend_sslmode1 = 'verify-ca'\n";
        assert_eq!(errors(&[command, users, verified].concat()), Vec::<String>::new());
        let found = errors(
            &[command, users, "backend_sslmode0 = 'verify-full'\nbackend_sslmode1 = 'require'"].concat(),
        );
        assert!(found.len() == 1 && found[0].contains("backend_sslmode1 = verify-full"), "{found:?}");
        let found = errors(&[command, verified].concat());
        assert!(found.len() == 1 && found[0].contains("backend_password_users"), "{found:?}");
        let only_second = "backend_password_command1 = 'echo x'\nbackend_sslmode1 = 'verify-ca'\n";
        assert_eq!(errors(&[only_second, users].concat()), Vec::<String>::new());
    }
}
