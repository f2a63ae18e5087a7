//! Life check: decides from heartbeats or query results which other members are alive. No sockets, no clock.

use std::time::{Duration, Instant};

use super::{Heartbeat, LivenessEvent, Member};

/// A longer gap between two checks means that this process was stopped, so silence proves nothing.
const MAX_CHECK_GAP: Duration = Duration::from_secs(3);

/// Life check by heartbeats (`wd_lifecheck_method = heartbeat`).
pub struct HeartbeatCheck {
    members: Vec<MonitoredMember>,
    /// Silence after which a member is dead (`wd_heartbeat_deadtime`).
    dead_time: Duration,
    has_started: bool,
    /// Time of the last check.
    last_check: Instant,
}

struct MonitoredMember {
    member: Member,
    /// Time of the last heartbeat, by this host's clock.
    last_heartbeat: Option<Instant>,
    /// Time at which it was sent, by the sender's clock.
    sent: Duration,
    is_dead: bool,
}

impl HeartbeatCheck {
    /// Starts without any heartbeat received. `own` is the number of this member.
    pub fn new(members: Vec<Member>, own: usize, dead_time: Duration, now: Instant) -> HeartbeatCheck {
        let others = members.into_iter().filter(|member| member.id != own);
        let unknown =
            |member| MonitoredMember { member, last_heartbeat: None, sent: Duration::ZERO, is_dead: false };
        HeartbeatCheck {
            members: others.map(unknown).collect(),
            dead_time,
            has_started: false,
            last_check: now,
        }
    }

    /// Takes a heartbeat; returns the number of its sender, or `None` if it is not a member.
    ///
    /// A heartbeat older than the sender's last one is ignored, as it is late or replayed. A dead member is
    /// exempt, because its clock may have been set back.
    pub fn on_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        now: Instant,
        events: &mut Vec<LivenessEvent>,
    ) -> Option<usize> {
        let other = self.members.iter_mut().find(|other| heartbeat.is_from(&other.member))?;
        let id = other.member.id;
        if heartbeat.sent <= other.sent && !other.is_dead {
            return Some(id);
        }
        if other.is_dead || other.last_heartbeat.is_none() {
            events.push(LivenessEvent::Alive(id));
        }
        other.last_heartbeat = Some(now);
        other.sent = heartbeat.sent;
        other.is_dead = false;
        if !self.has_started && self.members.iter().all(|other| other.last_heartbeat.is_some()) {
            self.has_started = true;
            events.push(LivenessEvent::Started);
        }
        Some(id)
    }

    /// Lets the next heartbeat of a member count whatever its time. A restarted member may have an earlier clock.
    pub fn forget_time(&mut self, member: usize) {
        if let Some(other) = self.members.iter_mut().find(|other| other.member.id == member) {
            other.sent = Duration::ZERO;
        }
    }

    /// Finds members that have fallen silent; called every second. A member that never sent a heartbeat may
    /// not have been started yet, and is not dead.
    pub fn check(&mut self, now: Instant, events: &mut Vec<LivenessEvent>) {
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.last_check, now));
        let held_up = if gap > MAX_CHECK_GAP { gap } else { Duration::ZERO };
        for other in self.members.iter_mut().filter(|other| !other.is_dead) {
            let Some(heard) = &mut other.last_heartbeat else { continue };
            *heard = now.min(*heard + held_up);
            let silence = now.saturating_duration_since(*heard);
            if silence > self.dead_time {
                other.is_dead = true;
                let why = format!("no heartbeat for {} seconds", silence.as_secs());
                events.push(LivenessEvent::Dead(other.member.id, why));
            }
        }
    }
}

/// Life check of one member by queries (`wd_lifecheck_method = query`).
#[derive(Default)]
pub struct QueryCheck {
    failed: u64,
    /// Last reported state.
    lives: Option<bool>,
}

impl QueryCheck {
    /// Takes the result of a query. After `most` failures in a row (`wd_life_point`) the member is dead,
    /// unless it never answered: it may not have been started yet.
    pub fn note(&mut self, member: usize, answer: Result<(), String>, most: u64) -> Option<LivenessEvent> {
        match answer {
            Ok(()) => {
                self.failed = 0;
                (self.lives.replace(true) != Some(true)).then_some(LivenessEvent::Alive(member))
            }
            Err(why) => {
                self.failed = self.failed.saturating_add(1);
                let has_died = self.lives == Some(true) && self.failed >= most.max(1);
                has_died.then(|| {
                    self.lives = Some(false);
                    LivenessEvent::Dead(
                        member,
                        format!("the life check query failed {} times: {why}", self.failed),
                    )
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: usize) -> Member {
        Member { id, host: format!("h{id}"), wd_port: 9000, pgpool_port: 9999 }
    }

    fn beat(id: usize, sent: u64) -> Heartbeat {
        Heartbeat { from: format!("h{id}"), pgpool_port: 9999, sent: Duration::from_secs(sent) }
    }

    /// Checks three members every second, 0 being this one; `heard` returns the heartbeats of a second.
    fn run(seconds: u64, heard: impl Fn(u64) -> Vec<Heartbeat>) -> Vec<(u64, LivenessEvent)> {
        let start = Instant::now();
        let mut life = HeartbeatCheck::new((0..3).map(member).collect(), 0, Duration::from_secs(10), start);
        let mut all = Vec::new();
        for second in 0..seconds {
            let now = start + Duration::from_secs(second);
            let mut signs = Vec::new();
            for heartbeat in heard(second) {
                life.on_heartbeat(&heartbeat, now, &mut signs);
            }
            life.check(now, &mut signs);
            all.extend(signs.into_iter().map(|sign| (second, sign)));
        }
        all
    }

    fn dead(id: usize) -> LivenessEvent {
        LivenessEvent::Dead(id, "no heartbeat for 11 seconds".to_owned())
    }

    #[test]
    fn silent_member_is_dead_until_its_next_heartbeat() {
        let is_silent = |second| (5..40).contains(&second);
        let signs = run(60, |second| {
            let two = (!is_silent(second)).then(|| beat(2, 100 + second));
            [beat(1, second + 1)].into_iter().chain(two).collect()
        });
        let expected = [
            (0, LivenessEvent::Alive(1)),
            (0, LivenessEvent::Alive(2)),
            (0, LivenessEvent::Started),
            (15, dead(2)),
            (40, LivenessEvent::Alive(2)),
        ];
        assert_eq!(signs, expected);
    }

    #[test]
    fn member_never_heard_of_is_not_dead() {
        let signs = run(60, |second| if second < 5 { vec![beat(1, second + 1)] } else { vec![] });
        assert_eq!(signs, [(0, LivenessEvent::Alive(1)), (15, dead(1))]);
    }

    #[test]
    fn replayed_heartbeat_is_ignored() {
        assert_eq!(
            run(30, |_| vec![beat(1, 7)]).first_chunk(),
            Some(&[(0, LivenessEvent::Alive(1)), (11, dead(1))])
        );
        let back = run(30, |second| vec![beat(1, if second == 0 { 900 } else { second })]);
        assert_eq!(
            back,
            [(0, LivenessEvent::Alive(1)), (11, dead(1)), (12, LivenessEvent::Alive(1))],
            "its clock was set back"
        );
    }

    #[test]
    fn heartbeats_of_non_members_are_ignored() {
        let now = Instant::now();
        let mut life = HeartbeatCheck::new((0..3).map(member).collect(), 0, Duration::from_secs(10), now);
        let other_port = Heartbeat { pgpool_port: 1, ..beat(1, 1) };
        for stranger in [beat(3, 1), beat(0, 1), other_port] {
            assert_eq!(life.on_heartbeat(&stranger, now, &mut Vec::new()), None);
        }
    }

    #[test]
    fn paused_process_reports_no_dead_members() {
        let start = Instant::now();
        let mut signs = Vec::new();
        let mut life = HeartbeatCheck::new((0..2).map(member).collect(), 0, Duration::from_secs(10), start);
        life.on_heartbeat(&beat(1, 1), start, &mut signs);
        signs.clear();
        for second in (0..3).chain(100..109) {
            life.check(start + Duration::from_secs(second), &mut signs);
        }
        assert_eq!(signs, []);
        life.check(start + Duration::from_secs(109), &mut signs);
        assert_eq!(signs, [dead(1)], "eleven seconds after the process resumed, not at once");
    }

    #[test]
    fn member_is_dead_after_consecutive_failed_queries() {
        let mut answers = QueryCheck::default();
        let failed = || Err("gone".to_owned());
        let mut note = |answer| answers.note(4, answer, 2);
        assert_eq!([note(failed()), note(failed()), note(failed())], [None, None, None], "never seen");
        assert_eq!(
            [note(Ok(())), note(Ok(())), note(failed()), note(Ok(()))],
            [Some(LivenessEvent::Alive(4)), None, None, None]
        );
        assert_eq!(note(failed()), None);
        let why = "the life check query failed 2 times: gone".to_owned();
        assert_eq!([note(failed()), note(failed())], [Some(LivenessEvent::Dead(4, why)), None]);
        assert_eq!(note(Ok(())), Some(LivenessEvent::Alive(4)));
    }
}
