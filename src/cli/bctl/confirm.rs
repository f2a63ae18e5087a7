//! Confirmation of commands that cannot be undone.

use std::io::{self, BufRead, IsTerminal};

use super::failure::Failure;
use super::settings::Settings;

/// Behavior without a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WithoutTerminal {
    /// Fail.
    Fail,
    /// Continue without confirmation: existing scripts for the original `bctl` expect that.
    Continue,
}

/// True if confirmation is needed.
pub(super) fn needs_confirmation(settings: &Settings, without_terminal: WithoutTerminal) -> bool {
    !settings.yes && (without_terminal == WithoutTerminal::Fail || io::stdin().is_terminal())
}

/// Asks the user for confirmation; an error means that nothing was done.
pub(super) fn confirm(
    settings: &Settings,
    what: &str,
    without_terminal: WithoutTerminal,
) -> Result<(), Failure> {
    if !needs_confirmation(settings, without_terminal) {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::Local(format!(
            "cannot ask for confirmation without a terminal: use --yes to {what}"
        )));
    }
    match ask_yes(what) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::Local("nothing was done".to_owned())),
        Err(error) => Err(Failure::Local(format!("could not read the answer: {error}"))),
    }
}

/// Asks a question at the terminal; returns whether the user agrees.
pub(crate) fn ask_yes(what: &str) -> io::Result<bool> {
    eprint!("Really {what}? [y/N] ");
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    Ok(is_yes(&line))
}

fn is_yes(line: &str) -> bool {
    matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_y_and_yes_confirm() {
        assert!(is_yes("y\n") && is_yes(" YES \n"));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("n\n") && !is_yes("yess\n"));
    }
}
