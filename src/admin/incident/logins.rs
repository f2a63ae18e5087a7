//! Finds series of refused logins. All clients share one incident, since an attacker chooses users and addresses freely.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use strum::IntoEnumIterator;

use super::Now;
use super::episodes::Episodes;
use state::shm::{EventKind, IncidentNote, LoginRefusal, RefusedClient, RefusedLogins};

/// This many refusals within `WINDOW` are an incident. Typing errors and a probe every 5 s stay below that.
const MANY: u64 = 10;

/// In milliseconds.
const WINDOW: u64 = 30_000;

/// The refusals with one reason between two probes.
struct Refusals {
    at: u64,
    reason: LoginRefusal,
    count: u64,
    /// The last client; `None` once an incident has counted these refusals.
    client: Option<RefusedClient>,
}

/// Detector for refused logins.
#[derive(Default)]
pub struct LoginDetector {
    recent: VecDeque<Refusals>,
    episodes: Episodes<(), BTreeMap<LoginRefusal, (u64, RefusedClient)>>,
}

impl LoginDetector {
    /// Takes the new refusals.
    pub fn update(&mut self, logins: &RefusedLogins, now: Now) -> Vec<IncidentNote> {
        self.recent.retain(|refusals| now.since(refusals.at) < WINDOW);
        for reason in LoginRefusal::iter() {
            let (count, client) = logins.take(reason);
            if count > 0 {
                self.recent.push_back(Refusals { at: now.monotonic, reason, count, client: Some(client) });
            }
        }
        if self.recent.iter().map(|refusals| refusals.count).sum::<u64>() >= MANY {
            for Refusals { at, reason, count, client } in &mut self.recent {
                let Some(client) = client.take() else { continue };
                let known = self.episodes.observe((), now.since(*at), now).entry(*reason).or_default();
                *known = (known.0 + *count, client);
            }
        }
        self.episodes.notes(now, |(), reasons| {
            let total: u64 = reasons.values().map(|(count, _)| count).sum();
            let mut reasons = Vec::from_iter(reasons);
            reasons.sort_by_key(|(_, (count, _))| Reverse(*count));
            let sentences =
                reasons.into_iter().map(|(reason, (count, client))| describe(*reason, *count, client));
            (total >= MANY).then(|| IncidentNote {
                kind: EventKind::RefusedLogins,
                summary: format!("{total} logins refused"),
                cause: Vec::from_iter(sentences).join(" "),
                ..IncidentNote::default()
            })
        })
    }
}

fn describe(
    reason: LoginRefusal,
    count: u64,
    RefusedClient { host, user, database }: &RefusedClient,
) -> String {
    let login = if user.is_empty() { String::new() } else { format!(" as {user}@{database}") };
    let hint = reason.hint().map(|hint| format!(" {hint}")).unwrap_or_default();
    format!("{count} × {}, last from {host}{login}.{hint}", reason.describe())
}
