//! Events of the simulation.

use base::types::NodeId;
use cluster::failover::ScriptId;

use super::network::End;
use super::schedule::Micros;

/// Number of a connection.
type Connection = usize;

/// An event, due at a moment of virtual time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A connection request reaches a node; the worker is told that the connection is open.
    Connect(Connection),
    Connected(Connection),
    /// Data reaches an end of a connection.
    Deliver(Connection, End),
    /// The server process of a connection continues.
    Work(Connection),
    /// A standby receives WAL from its upstream, and replays it up to a record.
    Stream(NodeId),
    Replay(NodeId, usize),
    /// The primary no longer waits for a standby.
    DropSyncStandby(NodeId),
    /// A node follows the primary again.
    Rejoin(NodeId),
    Restart(NodeId),
    /// A worker's timer, once a second.
    Tick(usize),
    /// A client takes its next step.
    Client(usize),
    /// The cancel request of a client reaches the worker of its session.
    Cancel(usize),
    /// A fault begins, and ends.
    StartFault(usize),
    EndFault(usize),
    /// The supervisor's timer, and the time that the failover manager asked for.
    SupervisorTick,
    ManagerDue,
    /// The supervisor checks whether the sessions are drained.
    CheckDrained,
    /// A worker's report of a failed node arrives; true if the server announced its shutdown.
    NodeFailed(NodeId, bool),
    /// Workers are woken because the cluster state has changed.
    ClusterChanged,
    /// A script takes effect, and exits; true if it was killed.
    ScriptActs(ScriptId),
    ScriptEnds(ScriptId, bool),
    /// An operator promotes a standby if there is no primary.
    PromoteManually,
    /// A step of the replication check; a node's answer to it.
    ReplicationCheck(u64),
    CheckReply(NodeId),
    /// A step of a node's health check; the result of the login started at that time.
    Health(NodeId),
    HealthReply(NodeId, Micros),
    /// Checks whether a client has waited too long.
    CheckWaitingClients,
    /// The timer of a worker whose sessions wait for connections.
    ServeQueue(usize),
    /// The next mail reaches a worker.
    Mail(usize),
    /// An operator adds the rules for statements (true), or removes them.
    SetRules(bool),
    /// A worker is woken because a permit of a rule is free.
    Wake(usize),
}
