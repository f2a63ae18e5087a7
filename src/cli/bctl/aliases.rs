//! Accepts commands joined by a hyphen: `nodes-attach 1` is the same as `nodes attach 1`. Also removes hidden
//! commands from the definition used for completion and man page.

use clap::{CommandFactory, FromArgMatches};

use super::args::{AFTER_HELP, CommandLine, Options, VERSION};

/// Returns the command line definition without hidden commands, for completion and man page.
pub(super) fn visible_commands() -> clap::Command {
    without_hidden(&CommandLine::command()).version(VERSION).after_help(AFTER_HELP)
}

fn without_hidden(command: &clap::Command) -> clap::Command {
    let about = command.get_about().cloned().unwrap_or_default();
    let seen = command.get_subcommands().filter(|command| !command.is_hide_set());
    clap::Command::new(command.get_name().to_owned())
        .about(about)
        .args(command.get_arguments().cloned())
        .subcommands(seen.map(without_hidden))
}

/// Parses a command line. The flag is true if the command was joined by a hyphen.
pub(super) fn parse(words: Vec<String>) -> Result<(CommandLine, bool), clap::Error> {
    let (words, joined) = apart(words);
    CommandLine::from_arg_matches(&super::help::command().try_get_matches_from(words)?)
        .map(|line| (line, joined))
}

/// Finds `--json` and `--table` in a command line that cannot be parsed. clap stops at the first mistake, and they may follow it.
pub(super) fn format_options(words: &[String]) -> Options {
    let line = CommandLine::command();
    let has = |long: &str, short: char| {
        words.iter().take_while(|word| *word != "--").any(|word| {
            let up_to_short = word.find(short).and_then(|at| word.get(..=at));
            word == long || up_to_short.is_some_and(|start| ends_in_short(&line, start, short))
        })
    };
    Options { json: has("--json", 'j'), table: has("--table", 't'), ..Options::default() }
}

/// Splits a joined command, which is the first word that belongs to no option.
fn apart(mut words: Vec<String>) -> (Vec<String>, bool) {
    let line = CommandLine::command();
    let takes_value = |word: &str| {
        line.get_arguments().filter(|option| option.get_action().takes_values()).any(|option| {
            option.get_long().is_some_and(|long| word.strip_prefix("--") == Some(long))
                || option.get_short().is_some_and(|short| ends_in_short(&line, word, short))
        })
    };
    let mut at = 1;
    while let Some(word) = words.get(at) {
        if !word.starts_with('-') {
            break;
        }
        at += if takes_value(word) { 2 } else { 1 };
    }
    let parts = words.get(at).and_then(|word| word.split_once('-'));
    let Some((first, second)) = parts.map(|(first, second)| (first.to_owned(), second.to_owned())) else {
        return (words, false);
    };
    let known =
        line.find_subcommand(&first).is_some_and(|command| command.find_subcommand(&second).is_some());
    if known {
        words.splice(at..=at, [first, second]);
    }
    (words, known)
}

/// True for `-H`, or several flags that end in it, so that the next word is its value.
fn ends_in_short(line: &clap::Command, word: &str, short: char) -> bool {
    let is_flag = |letter| {
        let mut flags = line.get_arguments().filter(|option| !option.get_action().takes_values());
        flags.any(|flag| flag.get_short() == Some(letter))
    };
    let flags = |letters: &str| letters.chars().all(is_flag);
    let letters = word.strip_prefix('-').and_then(|letters| letters.strip_suffix(short));
    letters.is_some_and(flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn joined_commands_are_split_after_options() {
        for (typed, apart_as, joined) in [
            ("bctl nodes-attach 1", "bctl nodes attach 1", true),
            ("bctl -v -H h -p 1 nodes-attach 1 -j", "bctl -v -H h -p 1 nodes attach 1 -j", true),
            ("bctl -U nodes-count nodes-count", "bctl -U nodes-count nodes count", true),
            ("bctl -vH nodes-count nodes", "bctl -vH nodes-count nodes", false),
            ("bctl --host=h --yes watchdog-stop", "bctl --host=h --yes watchdog stop", true),
            ("bctl -Hh processes-count", "bctl -Hh processes count", true),
            ("bctl password-hash nodes-attach x", "bctl password hash nodes-attach x", true),
            ("bctl mqtt-publish t m", "bctl mqtt publish t m", true),
            ("bctl nodes-fly", "bctl nodes-fly", false),
            ("bctl nodes attach 1", "bctl nodes attach 1", false),
            ("bctl -v", "bctl -v", false),
            ("bctl -H", "bctl -H", false),
        ] {
            assert_eq!(apart(words(typed)), (words(apart_as), joined), "{typed}");
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        CommandLine::command().debug_assert();
    }
}
