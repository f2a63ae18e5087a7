//! The first page of `bctl --help`: the commands in groups, and examples.
//!
//! The commands and their texts come from the command line's definition. `GROUPS` only orders them, so none can be missing.

use clap::{Command, CommandFactory};

use super::args::CommandLine;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Start here", &["status", "doctor", "gain", "top"]),
    ("Find a problem", &["health", "events", "errors", "sessions", "locks", "pools", "traffic"]),
    ("Tune statements", &["statements", "rules", "route", "cache", "ai"]),
    ("Manage servers", &["nodes", "pause", "resume", "clusters"]),
    (
        "Manage pgbalancer",
        &["config", "reload", "logrotate", "stop", "processes", "members", "watchdog", "mqtt"],
    ),
    ("Log in", &["login", "logout", "password"]),
];

/// Title for the commands that no group names.
const OTHERS: &str = "Other commands";

const EXAMPLES: [(&str, &str); 6] = [
    ("bctl doctor", "Is the setup sound? Will a failover work?"),
    ("bctl statements top", "Which statement causes the load?"),
    ("bctl events --follow", "Watch what happens"),
    ("bctl nodes promote 1", "Make node 1 the primary"),
    ("bctl -H pool1 -U admin login", "Log in to pgbalancer on another host"),
    ("bctl nodes --help", "Show the details of a command"),
];

/// Returns the definition of the command line with the grouped help.
pub(super) fn command() -> Command {
    let command = CommandLine::command();
    let style = command.get_styles().get_header();
    let title = |text: &str| format!("\n{style}{text}:{style:#}\n");
    let mut commands: Vec<_> = command.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    commands.sort_by_key(|it| place(it));
    let mut page = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    let mut last_group = None;
    for listed in commands {
        let (group, _) = place(listed);
        if last_group.replace(group) != Some(group) {
            page += &title(GROUPS.get(group).map_or(OTHERS, |(name, _)| name));
        }
        page += &format!("  {:11} {}\n", listed.get_name(), listed.get_about().unwrap_or_default());
    }
    page += &title("Examples");
    page.extend(EXAMPLES.map(|(line, purpose)| format!("  {line:30}{purpose}\n")));
    page += &title("Options");
    command.help_template(page + "{options}{after-help}")
}

/// Returns the number of a command's group, and its position there.
fn place(command: &Command) -> (usize, usize) {
    let position = |names: &[&str]| names.iter().position(|name| *name == command.get_name());
    let mut groups = GROUPS.iter().enumerate();
    groups.find_map(|(group, (_, names))| Some((group, position(names)?))).unwrap_or((GROUPS.len(), 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_listed_once_after_status_and_doctor() {
        let page = command().render_help().to_string();
        let listed: Vec<_> =
            page.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        assert_eq!(listed[..2], ["status", "doctor"]);
        for name in command().get_subcommands().map(Command::get_name) {
            assert_eq!(listed.iter().filter(|it| **it == name).count(), 1, "{name}");
        }
    }

    #[test]
    fn examples_are_valid() {
        for (line, _) in EXAMPLES {
            let error = command().try_get_matches_from(line.split(' ')).err();
            assert!(error.is_none_or(|it| it.kind() == clap::error::ErrorKind::DisplayHelp), "{line}");
        }
    }
}
