//! The confirmed slowdowns of the last day, and their incidents.
//!
//! Statements that become slow within five minutes share one incident, unless DDL is a new cause. It names the statement with the
//! highest factor, and ends with the last slowdown.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, SystemTime};

use super::detector::{DAY, End, Slowdown};
use admin::{StatementFingerprint, StatementKey};
use base::report::report;
use base::sys::clock;
use state::shm::{EventKind, IncidentNote};

/// Number of ended slowdowns that are kept.
const MAX_ENDED: usize = 200;
/// Time between the starts of slowdowns that share an incident.
const TOGETHER_TIME: Duration = Duration::from_mins(5);

report! {
    /// A time in which a statement was slower than before.
    #[derive(Clone, PartialEq)]
    pub struct SlowerStatement {
        /// Fingerprint of the statement.
        fingerprint: String => bctl(1, "Fingerprint"),
        /// User name.
        user: String => bctl(8, "User"),
        /// Database name.
        database: String => bctl(9, "Database"),
        /// Text without literals; null without the role operator, or if the statistics lack the statement.
        text: Option<String> => bctl(10, "Statement").major(),
        /// `slow_ms` divided by `usual_ms`.
        factor: u64 => bctl(2, "Times Slower").major(),
        /// Typical duration before.
        usual_ms: f64 => bctl(6, "Usual ms"),
        /// Typical duration of the slow calls.
        slow_ms: f64 => bctl(7, "Slow ms"),
        /// Start (unix seconds).
        since: u64 => bctl(3, "Since").time(),
        /// End (unix seconds); null while it lasts.
        until: Option<u64> => bctl(4, "Until").minor().time(),
        /// Tables that DDL has changed right before the start.
        ddl_tables: Vec<String> => bctl(5, "After DDL On").major(),
    }
}

/// Slowdowns with a common start.
struct Incident {
    subject: String,
    since: SystemTime,
    worst: SlowerStatement,
    /// The lasting slowdowns, each with the time of its last slow calls.
    lasting: HashMap<StatementKey, (SlowerStatement, SystemTime)>,
    /// Number of all its slowdowns.
    count: usize,
    /// Time and kind of the last end of a slowdown.
    end: Option<(SystemTime, End)>,
}

impl Incident {
    fn note(&self) -> IncidentNote {
        let SlowerStatement { fingerprint, database, factor, usual_ms, slow_ms, ddl_tables, .. } =
            &self.worst;
        let mut cause = match ddl_tables.as_slice() {
            [] => "No DDL was seen before it.".to_owned(),
            tables => format!("It began after DDL on \"{}\".", tables.join("\", \"")),
        };
        cause += &format!(" A typical call took {slow_ms:.1} ms instead of {usual_ms:.2} ms.");
        if self.count > 1 {
            cause += &format!(" In all, {} statements became slower.", self.count);
        }
        let end = if self.lasting.is_empty() { self.end } else { None };
        cause += match end {
            Some((_, End::Unused)) => " The calls have stopped without a recovery.",
            Some((_, End::Accepted)) => " After a day, that duration counts as usual.",
            Some((_, End::Recovered)) | None => "",
        };
        IncidentNote {
            kind: EventKind::SlowStatement,
            node: None,
            subject: self.subject.clone(),
            summary: format!("statement {fingerprint} of database \"{database}\" {factor} times slower"),
            cause,
            started_at_millis: clock::to_unix_millis(self.since),
            ended_at_millis: end.map(|(at, _)| clock::to_unix_millis(at)),
        }
    }
}

/// Open incidents, and ended slowdowns.
#[derive(Default)]
pub(super) struct Slowdowns {
    incidents: Vec<Incident>,
    /// The newest one is the first.
    ended: VecDeque<(StatementKey, SlowerStatement)>,
}

impl Slowdowns {
    /// Begins or updates the slowdown of a statement.
    pub(super) fn update(&mut self, key: &StatementKey, slowdown: &Slowdown) {
        let report = SlowerStatement {
            fingerprint: StatementFingerprint(key.0).to_string(),
            user: key.1.to_string(),
            database: key.2.to_string(),
            text: None,
            factor: (slowdown.slow_ms() / slowdown.usual_ms).round() as u64,
            usual_ms: super::rounded(slowdown.usual_ms),
            slow_ms: super::rounded(slowdown.slow_ms()),
            since: clock::to_unix_seconds(slowdown.since),
            until: None,
            ddl_tables: slowdown.ddl.iter().flat_map(|ddl| ddl.tables.clone()).collect(),
        };
        let is_related = |it: &Incident| {
            clock::distance(it.since, slowdown.since) <= TOGETHER_TIME
                && (report.ddl_tables.is_empty() || !it.worst.ddl_tables.is_empty())
        };
        let own = self.incidents.iter().position(|it| it.lasting.contains_key(key));
        let place = own.or_else(|| self.incidents.iter().position(is_related)).unwrap_or_else(|| {
            // The time keeps the subject unique if the statement is slow again while its earlier incident lasts.
            let subject = format!("{} {} {}", report.fingerprint, report.since, report.database);
            let worst = report.clone();
            self.incidents.push(Incident {
                subject,
                since: slowdown.since,
                worst,
                lasting: HashMap::new(),
                count: 0,
                end: None,
            });
            self.incidents.len() - 1
        });
        let incident = &mut self.incidents[place];
        let rank = |it: &SlowerStatement| (!it.ddl_tables.is_empty(), it.factor);
        let is_worst = incident.lasting.get(key).is_some_and(|(before, _)| *before == incident.worst);
        if is_worst || rank(&report) > rank(&incident.worst) {
            incident.worst = report.clone();
        }
        incident.count += usize::from(own.is_none());
        incident.lasting.insert(*key, (report, slowdown.slow_until));
    }

    /// Ends the slowdown of a statement.
    pub(super) fn end(&mut self, key: &StatementKey, end: End) {
        for incident in &mut self.incidents {
            if let Some((report, until)) = incident.lasting.remove(key) {
                incident.end = Some((incident.end.map_or(until, |(at, _)| at.max(until)), end));
                self.ended.push_front((
                    *key,
                    SlowerStatement { until: Some(clock::to_unix_seconds(until)), ..report },
                ));
                self.ended.truncate(MAX_ENDED);
            }
        }
    }

    /// Returns the state of each incident, and forgets the ended incidents.
    pub(super) fn take_notes(&mut self) -> Vec<IncidentNote> {
        let notes = self.incidents.iter().map(Incident::note).collect();
        self.incidents.retain(|incident| !incident.lasting.is_empty());
        notes
    }

    /// Returns the lasting slowdowns by factor, and then the ended ones of the last day.
    pub(super) fn all(&self, now: SystemTime) -> Vec<(StatementKey, SlowerStatement)> {
        let lasting = self.incidents.iter().flat_map(|incident| &incident.lasting);
        let mut all: Vec<_> = lasting.map(|(key, (report, _))| (*key, report.clone())).collect();
        all.sort_by_key(|(key, report)| (std::cmp::Reverse(report.factor), key.0));
        all.extend(
            self.ended.iter().filter(|(_, it)| it.until >= Some(clock::to_unix_seconds(now - DAY))).cloned(),
        );
        all
    }
}
