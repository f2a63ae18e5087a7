//! Describes the chain of locks that blocks a pool, such as a report, then an `ALTER TABLE`, then the pool's queries.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::{LockReport, SessionReport};
use base::types::NodeId;

/// Processes that are named at each place of a chain. Further ones are only counted.
const MAX_NAMED: usize = 2;

/// Bytes of a name in a description with few details.
const SHORT_NAME: usize = 24;

/// A server process.
type Place = (NodeId, i32);

/// How much is said about each process. A long chain must still fit into an event, and names can have 63 bytes.
#[derive(Clone, Copy)]
enum Detail {
    Everything,
    Names,
    ShortName,
    ProcessId,
}

/// The processes that block a group of sessions.
pub(super) struct LockChain<'a> {
    /// The blockers, by their distance from the head of the chain.
    blockers: BTreeMap<usize, Vec<&'a LockReport>>,
    /// The session at its end.
    waiter: &'a LockReport,
}

impl<'a> LockChain<'a> {
    /// Returns the longest chain in front of these sessions, with its branches; `None` if none of them waits for a lock.
    pub(super) fn find(sessions: &[&SessionReport], locks: &'a [LockReport]) -> Option<LockChain<'a>> {
        let ids: BTreeSet<&String> = sessions.iter().map(|session| &session.id).collect();
        let is_waiter =
            |it: &&LockReport| it.depth > 0 && it.session.as_ref().is_some_and(|id| ids.contains(id));
        let waiters: Vec<&LockReport> = locks.iter().filter(is_waiter).collect();
        let waiter = *waiters.iter().max_by_key(|it| it.depth)?;

        let by_place: HashMap<Place, &LockReport> = locks.iter().map(|it| (place_of(it), it)).collect();
        let mut places = blockers_of(waiter, &by_place);
        // One report may hold up several migrations, each of which blocks some of the sessions.
        for other in waiters {
            let branch = blockers_of(other, &by_place);
            if !branch.is_disjoint(&places) {
                places.extend(branch);
            }
        }
        let mut blockers = BTreeMap::<_, Vec<_>>::new();
        for lock in locks.iter().filter(|it| places.contains(&place_of(it))) {
            blockers.entry(lock.depth).or_default().push(lock);
        }
        Some(LockChain { blockers, waiter })
    }

    /// Returns the number of blockers that wait themselves.
    pub(super) fn middle(&self) -> usize {
        self.blockers.range(1..).map(|(_, processes)| processes.len()).sum()
    }

    /// Returns one sentence, with as many details as fit into this number of bytes.
    pub(super) fn describe(&self, room: usize) -> String {
        let texts =
            [Detail::Everything, Detail::Names, Detail::ShortName].map(|detail| self.sentence(detail));
        texts.into_iter().find(|text| text.len() <= room).unwrap_or_else(|| self.sentence(Detail::ProcessId))
    }

    fn sentence(&self, detail: Detail) -> String {
        let mut text = format!("On node {},", self.waiter.node);
        for (index, processes) in self.blockers.values().enumerate() {
            let mut names: Vec<String> =
                processes.iter().take(MAX_NAMED).map(|it| name(it, detail)).collect();
            if processes.len() > MAX_NAMED {
                names.push(format!("{} more", processes.len() - MAX_NAMED));
            }
            let which = if index == 0 { "" } else { ", which" };
            text += &format!(" {}{which} blocked", names.join(" and "));
        }
        format!("{text} their {}.", self.waiter.lock.as_deref().unwrap_or("lock"))
    }
}

fn place_of(lock: &LockReport) -> Place {
    (lock.node, lock.backend_pid)
}

/// Returns the processes that block a waiter, directly or through others.
fn blockers_of(waiter: &LockReport, by_place: &HashMap<Place, &LockReport>) -> BTreeSet<Place> {
    let mut found = BTreeSet::new();
    let mut open = vec![waiter];
    while let Some(lock) = open.pop() {
        for place in lock.blocked_by.iter().map(|pid| (lock.node, *pid)) {
            if found.insert(place) {
                open.extend(by_place.get(&place));
            }
        }
    }
    found
}

/// Names a process. An incident has no statements, so the mode of the lock that a process waits for must tell what it does.
fn name(process: &LockReport, detail: Detail) -> String {
    let LockReport { backend_pid, user, application, .. } = process;
    if *backend_pid == 0 {
        return "a prepared transaction".to_owned();
    }
    let client = match detail {
        Detail::Everything => client_text(user, application, process.client.as_deref().unwrap_or_default()),
        Detail::Names => client_text(user, application, ""),
        Detail::ShortName => {
            let name = if application.is_empty() { user } else { application };
            name.split_at(name.floor_char_boundary(SHORT_NAME)).0.to_owned()
        }
        Detail::ProcessId => return format!("process {backend_pid}"),
    };
    let state = match process.lock.as_deref().and_then(|lock| lock.split(' ').next()) {
        Some(mode) => format!("waiting for {mode}"),
        None => process.state.clone().unwrap_or_default(),
    };
    let facts: Vec<String> = [client, state].into_iter().filter(|fact| !fact.is_empty()).collect();
    if facts.is_empty() {
        format!("process {backend_pid}")
    } else {
        format!("process {backend_pid} ({})", facts.join(", "))
    }
}

pub(super) fn client_text(user: &str, application: &str, address: &str) -> String {
    let parts = [("user", user), ("application", application), ("from", address)];
    let known = parts.iter().filter(|(_, value)| !value.is_empty());
    Vec::from_iter(known.map(|(name, value)| format!("{name} {value}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServerProcess;
    use crate::fixtures::{config, context, segment};

    /// Describes what blocks the processes from 10 on. The input has the process ID, application and blockers of each process.
    fn describe(processes: &[(i32, &str, &[i32])], room: usize) -> String {
        let process = |&(pid, application, blocked_by): &(i32, &str, &[i32])| ServerProcess {
            pid,
            user: "ann".to_owned(),
            application: application.to_owned(),
            lock: (!blocked_by.is_empty()).then(|| "ShareLock on relation".to_owned()),
            blocked_by: blocked_by.to_vec(),
            ..ServerProcess::default()
        };
        let processes: Vec<_> = processes.iter().map(process).collect();
        let mut locks = crate::locks(&context(&segment(1), &config("")), &processes, &[]);
        for lock in locks.iter_mut().filter(|lock| lock.backend_pid >= 10) {
            lock.session = Some(String::new());
        }
        LockChain::find(&[&SessionReport::default()], &locks).unwrap().describe(room)
    }

    #[test]
    fn all_branches_of_the_longest_chain_are_named() {
        let chain: [(i32, &str, &[i32]); 7] = [
            (1, "report", &[]),
            (2, "one", &[1]),
            (3, "two", &[1]),
            (10, "", &[2]),
            (11, "", &[3]),
            (4, "unrelated", &[]),
            (12, "", &[4]),
        ];
        assert_eq!(
            describe(&chain, 300),
            "On node 0, process 1 (user ann, application report) blocked process 2 (user ann, application one, waiting for \
             ShareLock) and process 3 (user ann, application two, waiting for ShareLock), which blocked their ShareLock on relation."
        );
    }

    #[test]
    fn long_names_do_not_push_out_the_middle() {
        let long = "ü".repeat(31);
        let chain: [(i32, &str, &[i32]); 3] = [(1, &long, &[]), (2, &long, &[1]), (10, "", &[2])];
        for room in [100, 200] {
            let text = describe(&chain, room);
            assert!(text.len() <= room && text.contains("blocked process 2"), "{text}");
        }
    }
}
