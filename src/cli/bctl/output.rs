//! Writes results to standard output in the selected format, and errors to standard error.

use std::io::{self, Write};

use super::client::ApiResponse;
use super::failure::Failure;
use super::json;
use super::settings::Format;
use base::escape::escape_control;

const GREEN: &str = "\x1b[32m";
const RED: &str = "\x1b[31m";
const YELLOW: &str = "\x1b[33m";
const RESET: &str = "\x1b[0m";

/// Output settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Output {
    pub(super) format: Format,
    pub(super) quiet: bool,
    pub(super) color: bool,
}

impl Output {
    /// Prints a report.
    pub(super) fn print_report(&self, answer: &ApiResponse, text: impl FnOnce(Format) -> String) {
        match self.format {
            Format::Json => self.print_json(&answer.text),
            format if self.color => print(&self.colorize(&text(format))),
            format => print(&text(format)),
        }
        if answer.is_partial {
            self.print_hint("this is only the cluster main: see bctl clusters, and add --cluster NAME");
        }
    }

    /// Prints the result of an action.
    pub(super) fn print_result(&self, json: &str, text: &str) {
        match self.format {
            Format::Json => self.print_json(json),
            _ if self.quiet => {}
            _ => print(&format!("{text}\n")),
        }
    }

    /// Prints the warning in the result of an action. The exit code does not show it, so `--quiet` does not hide it.
    pub(super) fn print_warning_of(&self, answer: &ApiResponse) {
        if self.format != Format::Json
            && let Some(warning) = answer.value.get("warning").and_then(|it| it.as_str())
        {
            eprintln!("bctl: warning: {}", escape_control(warning));
        }
    }

    /// Pretty-prints JSON text.
    pub(super) fn print_json(&self, text: &str) {
        print(&format!("{}\n", json::pretty(text)));
    }

    /// Prints an error.
    pub(super) fn print_error(&self, failure: &Failure) {
        if self.format == Format::Json {
            print_json_error(failure);
        } else if !self.quiet {
            eprintln!("bctl: {}", escape_control(&failure.text()));
        }
    }

    /// Prints a hint for interactive use.
    pub(super) fn print_hint(&self, text: &str) {
        if self.format != Format::Json && !self.quiet {
            eprintln!("bctl: {text}");
        }
    }

    /// Adds colors to status words, in lines such as `Status: up` and in table cells.
    pub(super) fn colorize(&self, text: &str) -> String {
        if !self.color {
            return text.to_owned();
        }
        let words = [
            (GREEN, ["up", "healthy", "passed"].as_slice()),
            (
                RED,
                ["down", "failed", "quarantine", "no_answer", "diverged", "disk_stalled", "disk_full"]
                    .as_slice(),
            ),
            (YELLOW, ["waiting", "degraded", "unused", "duplicate", "not_following"].as_slice()),
        ];
        let mut out = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            let (content, end) = line.strip_suffix('\n').map_or((line, ""), |content| (content, "\n"));
            let paint = |part: &str| {
                let word = part.trim();
                match words.iter().find(|(_, words)| words.contains(&word)) {
                    Some((color, _)) => part.replace(word, &format!("{color}{word}{RESET}")),
                    None => part.to_owned(),
                }
            };
            match content.split_once(": ") {
                Some((title, value)) if !content.starts_with('│') => {
                    out.push_str(&format!("{title}: {}", paint(value)));
                }
                _ => out.push_str(&content.split('│').map(paint).collect::<Vec<_>>().join("│")),
            }
            out.push_str(end);
        }
        out
    }
}

/// Prints an error as JSON, on standard output.
pub(super) fn print_json_error(failure: &Failure) {
    print(&format!("{}\n", failure.json()));
}

/// Prints to standard output. Errors are ignored: the reader may have closed it.
pub(super) fn print(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_words_are_colored_if_enabled() {
        let mut output = Output { format: Format::Default, quiet: false, color: false };
        let text = "│ 0 │ up │\n  Status: down\n  Host: up: x\n";
        assert_eq!(output.colorize(text), text);
        output.color = true;
        let expected = "│ 0 │ \u{1b}[32mup\u{1b}[0m │\n  Status: \u{1b}[31mdown\u{1b}[0m\n  Host: up: x\n";
        assert_eq!(output.colorize(text), expected);
    }
}
