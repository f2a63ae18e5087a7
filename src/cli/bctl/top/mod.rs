//! `bctl top`: refreshes the screen until `q` or Ctrl-C.

mod draw;
mod screen;
pub(super) mod statements;

use std::time::Duration;

use serde_json::Value;

use super::api::Api;
use super::failure::Failure;
use super::output::{Output, print};
use super::settings::Format;
use base::escape::escape_control;
use screen::{Key, Screen};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Responses for one screen: JSON text and parsed value.
struct Snapshot {
    status: (String, Value),
    health: (String, Value),
    nodes: (String, Value),
    sessions: (String, Value),
}

/// Refreshes until the user quits. With `--once` or JSON, prints once.
pub(super) fn run(api: &mut Api<'_>, out: Output, once: bool) -> Result<(), Failure> {
    if out.format == Format::Json {
        print(&format!("{}\n", super::json::pretty(&take_snapshot(api)?.json())));
        return Ok(());
    }
    if once {
        let snapshot = take_snapshot(api)?;
        print(&out.colorize(&draw::render(&api.settings.server.to_string(), &snapshot)));
        return Ok(());
    }
    refresh(api, out, |api| Ok(draw::render(&api.settings.server.to_string(), &take_snapshot(api)?)))
}

/// Shows the text of `render` anew until the user quits.
fn refresh(
    api: &mut Api<'_>,
    out: Output,
    mut render: impl FnMut(&mut Api<'_>) -> Result<String, Failure>,
) -> Result<(), Failure> {
    // Errors of the first request are printed before the terminal mode changes.
    let mut rendered = Ok::<String, Failure>(render(api)?);
    let screen = Screen::open()?;
    loop {
        let server = api.settings.server.to_string();
        let text = match rendered {
            Ok(text) => text,
            Err(failure) => format!("{server}: {}\n", escape_control(&failure.text())),
        };
        let (rows, columns) = screen.size();
        screen.draw(&out.colorize(&draw::truncate(&text, rows, columns)));
        match screen.wait(REFRESH_INTERVAL)? {
            Key::Quit => return Ok(()),
            Key::None => rendered = render(api),
        }
    }
}

fn take_snapshot(api: &mut Api<'_>) -> Result<Snapshot, Failure> {
    let mut ask = |path| api.get(path).map(|answer| (answer.text, answer.value));
    Ok(Snapshot {
        status: ask("/status")?,
        health: ask("/health/stats")?,
        nodes: ask("/nodes")?,
        sessions: ask("/sessions")?,
    })
}

impl Snapshot {
    fn json(&self) -> String {
        let Snapshot { status, health, nodes, sessions } = self;
        let parts = [("status", status), ("health", health), ("nodes", nodes), ("sessions", sessions)];
        let members: Vec<String> =
            parts.iter().map(|(name, (text, _))| format!("\"{name}\":{text}")).collect();
        format!("{{{}}}", members.join(","))
    }
}
