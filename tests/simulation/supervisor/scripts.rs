//! Behaviour of the operator's scripts: they succeed or fail, take a short or a long time, or hang.

use std::collections::BTreeMap;

use base::types::NodeId;
use cluster::failover::{Command, Input, Request, Script, ScriptEnd, ScriptId};

use super::super::event::Event;
use super::super::rng::Rng;
use super::super::schedule::{MILLISECOND, SECOND};
use super::super::world::World;

/// Behaviour of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptBehaviour {
    /// Does its work.
    Succeeds,
    /// Stops the old primary, then does its work.
    Fences,
    /// Does its work, but exits with 1.
    Complains,
    /// Does nothing and exits with 1.
    Fails,
    /// Does nothing and exits with 0.
    Lies,
    /// Does nothing and never exits.
    Hangs,
}

/// A running script.
#[derive(Clone, Debug)]
struct Run {
    script: Script,
    behaviour: ScriptBehaviour,
}

/// The running scripts.
pub(super) struct Scripts {
    running: BTreeMap<ScriptId, Run>,
    dice: Rng,
}

impl Scripts {
    pub(super) fn new(dice: Rng) -> Scripts {
        Scripts { running: BTreeMap::new(), dice }
    }
}

/// Returns the arguments of a script: the affected node, the new main node and the old primary.
fn script_arguments(line: &str) -> (Option<NodeId>, Option<NodeId>, Option<NodeId>) {
    let mut words = line.split_whitespace().skip(1).map(|word| word.parse().ok());
    (words.next().flatten(), words.next().flatten(), words.next().flatten())
}

impl World {
    pub(super) fn run_script(&mut self, script: Script) {
        let dice = &mut self.supervisor.scripts.dice;
        let manner = match dice.below(20) {
            _ if self.scenario.is_planned => ScriptBehaviour::Fences,
            0 | 1 => ScriptBehaviour::Fails,
            2 => ScriptBehaviour::Lies,
            3 => ScriptBehaviour::Hangs,
            4 => ScriptBehaviour::Complains,
            5..=9 => ScriptBehaviour::Fences,
            _ => ScriptBehaviour::Succeeds,
        };
        let takes = match dice.below(6) {
            0 if self.scenario.is_planned => 200 * MILLISECOND,
            0 => dice.between(SECOND, 8 * SECOND),
            1 => dice.between(MILLISECOND, 5 * MILLISECOND),
            _ => dice.between(5 * MILLISECOND, 500 * MILLISECOND),
        };
        self.trace
            .note(self.network.schedule.now, || format!("script {manner:?}, {takes} us: {}", script.line));
        match manner {
            ScriptBehaviour::Fails | ScriptBehaviour::Lies => self.count_event("a script fails"),
            ScriptBehaviour::Hangs => self.count_event("a script hangs"),
            _ => {}
        }
        let id = script.id;
        self.supervisor.scripts.running.insert(id, Run { script, behaviour: manner });
        self.network.schedule.after(takes, Event::ScriptActs(id));
        if matches!(manner, ScriptBehaviour::Fails | ScriptBehaviour::Lies | ScriptBehaviour::Hangs) {
            // An operator does the work of the script later.
            let delay = self.supervisor.dice.between(SECOND, 10 * SECOND);
            self.network.schedule.after(delay, Event::PromoteManually);
        }
    }

    /// Kills a script.
    pub(super) fn end_script(&mut self, id: ScriptId) {
        if self.supervisor.scripts.running.contains_key(&id) {
            self.network.schedule.after(MILLISECOND, Event::ScriptEnds(id, true));
        }
    }

    /// True while a script hangs.
    pub(in crate::simulation) fn has_hanging_script(&self) -> bool {
        self.supervisor.scripts.running.values().any(|run| run.behaviour == ScriptBehaviour::Hangs)
    }

    /// Kills the scripts that hang, as an operator would.
    pub(super) fn kill_hanging_scripts(&mut self) {
        let hangs = |(id, run): (&ScriptId, &Run)| (run.behaviour == ScriptBehaviour::Hangs).then_some(*id);
        let hanging: Vec<ScriptId> = self.supervisor.scripts.running.iter().filter_map(hangs).collect();
        for id in hanging {
            self.script_ends(id, true);
        }
    }

    pub(in crate::simulation) fn script_acts(&mut self, id: ScriptId) {
        let Some(Run { script, behaviour: manner }) = self.supervisor.scripts.running.get(&id).cloned()
        else {
            return;
        };
        let (node, main, old_primary) = script_arguments(&script.line);
        if manner == ScriptBehaviour::Hangs {
            return;
        }
        if matches!(manner, ScriptBehaviour::Succeeds | ScriptBehaviour::Fences | ScriptBehaviour::Complains)
        {
            match script.command {
                Command::Failover if node.is_some() && node == old_primary => {
                    self.promote_other(main, manner == ScriptBehaviour::Fences);
                }
                Command::FollowPrimary => {
                    if let Some(node) = node {
                        self.rejoin(node);
                        if self.cluster.nodes[node].upstream == Some(self.cluster.leader) {
                            self.send_request(Request::Attach { node });
                        }
                    }
                }
                Command::Failover | Command::Failback => {}
            }
        }
        let delay = self.supervisor.scripts.dice.between(0, 300 * MILLISECOND);
        self.network.schedule.after(delay, Event::ScriptEnds(id, false));
    }

    /// Promotes a standby: the preferred one if possible, else the most advanced. The leader may still run.
    fn promote_other(&mut self, preferred: Option<NodeId>, fences: bool) {
        let leader = self.cluster.leader;
        if Some(leader) == preferred {
            return;
        }
        let Some(next) = self.cluster.candidate(preferred) else { return };
        if fences && self.cluster.nodes[leader].is_up {
            self.trace.note(self.now(), || format!("node {leader} is fenced"));
            self.stop(leader);
            // It comes back later as a standby.
            self.network.schedule.after(2 * SECOND, Event::Restart(leader));
        }
        self.promote(next);
    }

    pub(in crate::simulation) fn script_ends(&mut self, id: ScriptId, killed: bool) {
        let Some(run) = self.supervisor.scripts.running.remove(&id) else { return };
        let end = match (killed, run.behaviour) {
            (true, _) => ScriptEnd::Killed(15),
            (false, ScriptBehaviour::Fails | ScriptBehaviour::Complains) => ScriptEnd::Exited(1),
            (false, _) => ScriptEnd::Exited(0),
        };
        self.trace.note(self.network.schedule.now, || format!("script ends, {end:?}: {}", run.script.line));
        self.step_manager(Input::ScriptEnded { script: id, end });
    }

    /// Promotes a standby if there is no working primary, as an operator would after a failed script.
    pub(in crate::simulation) fn promote_manually(&mut self) {
        if !self.cluster.nodes[self.cluster.leader].is_well() {
            self.promote_other(None, false);
        }
    }
}
