//! PCP answers: reports of `admin` in pgpool-II's field order, and the completion of commands.

use super::packet::{self, COMPLETE, put, put_complete, put_count};
use super::request::Request;
use admin::{AdminError, Command, Context, HealthReport, NodeReport, PoolReport, Role, StopMode};
use base::wire::write;
use cluster::watchdog::ClusterCommand;
use state::config::PcpNodeInfoFormat;
use state::shm::{NodeStatus, PgRole};

/// Weights are sent as multiples of C's RAND_MAX, by which the PCP tools divide.
const RAND_MAX: f64 = 2_147_483_647.0;

/// Kind of a request.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Answer it with [`report`].
    Report,
    /// Execute the command, then answer with [`put_command_complete`].
    Command(Command),
}

/// Returns whether a request is a report or a command.
///
/// # Errors
/// The node does not exist.
pub fn classify(request: &Request, context: &Context<'_>) -> Result<RequestKind, AdminError> {
    let find = |number: i64| admin::find_node(context, number).map(|backend| backend.id);
    Ok(RequestKind::Command(match *request {
        Request::Attach { node } => Command::Attach { node: find(node)? },
        Request::Detach { node, gracefully: true } => Command::Detach { node: find(node)?, gracefully: true },
        // As with pgpool-II: scripts detach the primary for maintenance.
        Request::Detach { node, .. } => Command::ForceDetach { node: find(node)? },
        // Without -s, pgpool-II only records the primary, and the cluster may lose the real one.
        // Scripts send it unattended, so only -s asks for a promotion by SQL.
        Request::Promote { node, gracefully, switchover: may_use_sql } => {
            let node = find(node)?;
            let names_promoted_node = !may_use_sql
                && context.config.defers_to_site()
                && context.segment.nodes.get(node).probe.pg_role == PgRole::Primary;
            Command::Promote {
                node,
                switchover: !names_promoted_node,
                gracefully,
                accepts_slot_loss: false,
                may_use_sql,
            }
        }
        Request::Recover { node } => Command::Recover { node: find(node)? },
        Request::Stop { mode } => Command::Stop(mode),
        Request::Reload => Command::Reload,
        Request::RotateLog => Command::RotateLog,
        Request::InvalidateCache => Command::InvalidateCache,
        Request::ClusterCommand(what) if context.config.use_watchdog => Command::OnAllMembers(what),
        // Without a watchdog, cluster commands act on this server only.
        Request::ClusterCommand(ClusterCommand::Reload) => Command::Reload,
        Request::ClusterCommand(ClusterCommand::RotateLog) => Command::RotateLog,
        Request::ClusterCommand(ClusterCommand::Stop(letter)) => Command::Stop(StopMode::of_letter(letter)),
        _ => return Ok(RequestKind::Report),
    }))
}

/// Appends the packet that reports success, with the packet type that the PCP tools expect.
pub fn put_command_complete(request: &Request, out: &mut Vec<u8>) {
    let kind = match request {
        Request::Attach { .. } | Request::Recover { .. } => b'c',
        Request::Detach { .. } | Request::Promote { .. } => b'd',
        Request::Stop { .. } | Request::ClusterCommand(ClusterCommand::Stop(_)) => b't',
        Request::RotateLog | Request::ClusterCommand(ClusterCommand::RotateLog) => b'v',
        Request::InvalidateCache => b'g',
        _ => b'z',
    };
    put_complete(out, kind);
}

/// Appends the packets of a report.
///
/// # Errors
/// The node or process does not exist.
pub fn report(request: &Request, context: &Context<'_>, out: &mut Vec<u8>) -> Result<(), AdminError> {
    match *request {
        Request::NodeCount => put(out, b'l', &[COMPLETE, &node_slots(context).to_string()]),
        Request::NodeInfo { node } => nodes(node, context, out)?,
        Request::HealthStats { node } => {
            let slot = node_slot(node, context)?;
            let found = admin::health(context).into_iter().find(|report| report.node_id == slot);
            put_health(out, &found.unwrap_or_else(|| unused_health(slot)));
        }
        Request::ProcessCount => {
            let pids: Vec<String> = admin::worker_pids(context).iter().map(ToString::to_string).collect();
            let count = pids.len().to_string();
            let fields = [COMPLETE, &count].into_iter().chain(pids.iter().map(String::as_str));
            put(out, b'n', &fields.collect::<Vec<_>>());
        }
        Request::ProcessInfo { pid } => processes(pid, context, out)?,
        Request::PoolStatus => pool_status(context, out),
        Request::WatchdogInfo { member } => {
            put(out, b'w', &[COMPLETE, &admin::watchdog(context)?.to_json(member).to_string()]);
        }
        // Commands and login requests have no report.
        _ => {}
    }
    Ok(())
}

/// Number of node entries, including unused numbers, as in pgpool-II's arrays.
fn node_slots(context: &Context<'_>) -> usize {
    context.config.backends().iter().map(|backend| backend.id + 1).max().unwrap_or(0)
}

fn node_slot(number: i64, context: &Context<'_>) -> Result<usize, AdminError> {
    let end = node_slots(context);
    let slot = usize::try_from(number).ok().filter(|place| *place < end);
    slot.ok_or(AdminError::UnknownNode { number, end })
}

fn nodes(wanted: Option<i64>, context: &Context<'_>, out: &mut Vec<u8>) -> Result<(), AdminError> {
    let slots = match wanted {
        Some(number) => {
            let slot = node_slot(number, context)?;
            slot..slot + 1
        }
        None => 0..node_slots(context),
    };
    put_count(out, b'i', slots.len());
    let reports = admin::nodes(context);
    let format = context.config.pcp_node_info_format;
    for slot in slots {
        match reports.iter().find(|report| report.id == slot) {
            Some(report) => put_node(out, report, format),
            None => put_unused_node(out, format),
        }
    }
    put_complete(out, b'i');
    Ok(())
}

/// Status number, and whether the node is in quarantine.
fn status(status: NodeStatus) -> (&'static str, &'static str) {
    match status {
        NodeStatus::Unused => ("0", "0"),
        NodeStatus::Waiting => ("1", "0"),
        NodeStatus::Up => ("2", "0"),
        NodeStatus::Down => ("3", "0"),
        NodeStatus::Quarantine => ("3", "1"),
    }
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Main => "0",
        Role::Replica => "1",
        Role::Primary => "2",
        // pgpool-II reports all nodes as standbys while it has found no primary.
        Role::Standby | Role::Unknown => "3",
    }
}

fn put_node(out: &mut Vec<u8>, node: &NodeReport, format: PcpNodeInfoFormat) {
    let port = node.port.to_string();
    let weight = format!("{:.6}", node.share * RAND_MAX);
    // pgpool-II's tools have no text for an unknown delay.
    let delay = |delay: Option<u64>| delay.map(|delay| delay.to_string()).unwrap_or_default();
    let changed = node.last_status_change.unwrap_or(0).to_string();
    let bytes = delay(node.replication_lag_bytes);
    let micros = delay(node.delay_micros);
    let (number, quarantine) = status(node.pgpool_status);
    let mut fields = vec![
        "NodeInfo",
        &node.host,
        &port,
        number,
        quarantine,
        admin::pg_status_text(node.pg_status),
        &weight,
        role(node.role),
        node.pg_role,
    ];
    match (format, node.delay_by_time) {
        (PcpNodeInfoFormat::V4_4, true) => fields.extend(["1", &micros]),
        (PcpNodeInfoFormat::V4_4, false) => fields.extend(["0", &bytes]),
        // Tools of 4.3 know the delay in bytes only.
        (PcpNodeInfoFormat::V4_3, _) => fields.push(&bytes),
    }
    fields.extend([node.replication_state.as_str(), &node.replication_sync_state, &changed]);
    put(out, b'i', &fields);
}

/// Appends an entry for an unused node number; the tools show it with `--all` only.
fn put_unused_node(out: &mut Vec<u8>, format: PcpNodeInfoFormat) {
    let mut fields = vec!["NodeInfo", "", "0", "0", "0", "down", "0.000000", "3", "unknown", "0"];
    if format == PcpNodeInfoFormat::V4_4 {
        fields.push("0");
    }
    fields.extend(["", "", "0"]);
    put(out, b'i', &fields);
}

fn put_health(out: &mut Vec<u8>, report: &HealthReport) {
    let values = report.values();
    let fields: Vec<&str> = std::iter::once(COMPLETE).chain(values.iter().map(String::as_str)).collect();
    put(out, b'h', &fields);
}

fn unused_health(id: usize) -> HealthReport {
    HealthReport { node_id: id, role: Role::Standby.name(), ..HealthReport::default() }
}

fn processes(wanted: Option<i64>, context: &Context<'_>, out: &mut Vec<u8>) -> Result<(), AdminError> {
    let is_it = |pid: &i32| wanted.is_none_or(|wanted| wanted == i64::from(*pid));
    if let Some(pid) = wanted
        && !admin::worker_pids(context).iter().any(is_it)
    {
        return Err(AdminError::UnknownProcess(pid));
    }
    let reports: Vec<PoolReport> = admin::pools(context).filter(|report| is_it(&report.worker.pid)).collect();
    put_count(out, b'p', reports.len());
    reports.iter().for_each(|report| put_process(out, report, context));
    put_complete(out, b'p');
    Ok(())
}

fn put_process(out: &mut Vec<u8>, report: &PoolReport, context: &Context<'_>) {
    let values = report.values(context);
    let fields = std::iter::once("ProcessInfo").chain(values.iter().map(String::as_str));
    put(out, b'p', &fields.collect::<Vec<_>>());
}

fn pool_status(context: &Context<'_>, out: &mut Vec<u8>) {
    let rows = admin::status(context);
    // Only this count is binary.
    write::frame(out, b'b', |out| {
        write::string(out, b"ArraySize");
        write::i32(out, i32::try_from(rows.len()).unwrap_or(i32::MAX));
    });
    for row in &rows {
        packet::put(out, b'b', &["ProcessConfig", &row.item, &row.value, row.description]);
    }
    put_complete(out, b'b');
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin::fixtures::{NOW, config, context, segment};
    use base::sys::clock::local_text;
    use state::shm::{HealthRow, PoolRow, SessionRow, SessionStatus, WorkerRow};

    /// Packets as text: the packet type, and the fields separated by bars.
    fn report_packets(request: Request, conf: &str) -> Result<Vec<String>, AdminError> {
        let config = config(conf);
        let segment = segment(1);
        segment.workers.set(0, &WorkerRow { pid: 10, started_at: NOW, ..WorkerRow::default() });
        segment
            .workers
            .set(1, &WorkerRow { pid: 11, started_at: NOW, client_connections: 3, ..WorkerRow::default() });
        let mut session = SessionRow {
            user: "ann".into(),
            database: "db".into(),
            client_host: "127.0.0.1".into(),
            client_port: 7,
            status: SessionStatus::Idle,
            ..SessionRow::default()
        };
        session.set_balance_node(Some(1));
        segment.sessions.set(1, 0, &session);
        let pool = PoolRow {
            session_plus_1: 1,
            user: "ann".into(),
            database: "db".into(),
            backend_connected_at: NOW,
            client_connected_at: NOW,
            major: 3,
            pool_counter: 2,
            backend_pid: 99,
            ..PoolRow::default()
        };
        segment.connections.set(1, 0, 1, &pool);
        segment.nodes.set_health(
            1,
            &HealthRow { total: 3, success: 2, duration: 9, last: NOW, ..HealthRow::default() },
        );
        let mut out = Vec::new();
        report(&request, &context(&segment, &config), &mut out)?;
        Ok(packet_texts(&out))
    }

    fn packet_texts(mut packets: &[u8]) -> Vec<String> {
        let mut found = Vec::new();
        while let packet::ParsedPacket::Packet { kind, body, length } = packet::parse_packet(packets) {
            let body = String::from_utf8_lossy(body.strip_suffix(b"\0").unwrap_or(body)).replace('\0', "|");
            found.push(format!("{}|{body}", char::from(kind)));
            packets = packets.get(length..).unwrap_or_default();
        }
        assert!(packets.is_empty(), "the rest is no packet");
        found
    }

    fn unknown(number: i64, end: usize) -> Result<Vec<String>, AdminError> {
        Err(AdminError::UnknownNode { number, end })
    }

    #[test]
    fn node_info_follows_the_configured_format() {
        let one = "i|NodeInfo|one|5432|2|0|unknown|536870911.750000|2|unknown";
        let two = "i|NodeInfo|/run|5433|1|0|up|1610612735.250000|3|standby";
        let head = |count: &str| format!("i|ArraySize|{count}");
        let done = "i|CommandComplete";
        for (conf, delay) in [
            ("", "0|4096"),
            ("delay_threshold_by_time = 1", "1|2500000"),
            ("pcp_node_info_format = 4.3", "4096"),
            ("pcp_node_info_format = 4.3\ndelay_threshold_by_time = 1", "4096"),
        ] {
            let all = report_packets(Request::NodeInfo { node: None }, conf).unwrap();
            let zero = if delay.contains('|') { format!("{}|0", &delay[..1]) } else { "0".to_owned() };
            let first = format!("{one}|{zero}|||{NOW}");
            let second = format!("{two}|{delay}|streaming|async|{NOW}");
            assert_eq!(all, [head("2"), first, second.clone(), done.to_owned()], "{conf}");
            let second_alone = report_packets(Request::NodeInfo { node: Some(1) }, conf).unwrap();
            assert_eq!(second_alone, [head("1"), second, done.to_owned()], "{conf}");
        }
        assert_eq!(report_packets(Request::NodeInfo { node: Some(2) }, ""), unknown(2, 2));
        assert_eq!(report_packets(Request::NodeInfo { node: Some(-2) }, ""), unknown(-2, 2));
    }

    #[test]
    fn gaps_in_node_numbers_are_unused_nodes() {
        let conf = "backend_hostname3 = 'c'\nbackend_port3 = 5435";
        assert_eq!(report_packets(Request::NodeCount, conf).unwrap(), ["l|CommandComplete|4"]);
        assert_eq!(report_packets(Request::NodeCount, "").unwrap(), ["l|CommandComplete|2"]);
        let all = report_packets(Request::NodeInfo { node: None }, conf).unwrap();
        assert_eq!((all.len(), all[3].as_str()), (6, "i|NodeInfo||0|0|0|down|0.000000|3|unknown|0|0|||0"));
        let older = format!("{conf}\npcp_node_info_format = 4.3");
        let gap = report_packets(Request::NodeInfo { node: Some(2) }, &older).unwrap();
        assert_eq!(gap[1], "i|NodeInfo||0|0|0|down|0.000000|3|unknown|0|||0");
        assert!(
            report_packets(Request::HealthStats { node: 2 }, conf).unwrap()[0]
                .starts_with("h|CommandComplete|2||0|unused|")
        );
        assert_eq!(report_packets(Request::NodeInfo { node: Some(4) }, conf), unknown(4, 4));
    }

    #[test]
    fn health_check_statistics_are_reported() {
        let now = local_text(NOW);
        let text = format!(
            "h|CommandComplete|1|/run|5433|waiting|standby|{now}|3|2|0|0|0|0.000000|0|0|0|4.500000|{now}|||"
        );
        assert_eq!(report_packets(Request::HealthStats { node: 1 }, "").unwrap(), [text]);
        assert_eq!(report_packets(Request::HealthStats { node: 7 }, ""), unknown(7, 2));
    }

    #[test]
    fn processes_are_reported_with_connections() {
        assert_eq!(report_packets(Request::ProcessCount, "").unwrap(), ["n|CommandComplete|2|10|11"]);
        let now = local_text(NOW);
        let all = report_packets(Request::ProcessInfo { pid: None }, "").unwrap();
        assert_eq!(all.len(), 1 + 2 * 2 * 2 + 1);
        assert_eq!(all[0], "p|ArraySize|8");
        assert_eq!(all[1], format!("p|ProcessInfo|10|{now}|0|0|0||||||0|0|0|0|0|0|Wait for connection|0|||"));
        let one = report_packets(Request::ProcessInfo { pid: Some(11) }, "").unwrap();
        let used =
            format!("p|ProcessInfo|11|{now}|3|0|1|db|ann|{now}|{now}||0|3|0|2|99|1|Idle|1|127.0.0.1|7|");
        assert_eq!((one[0].as_str(), &one[2], one.len()), ("p|ArraySize|4", &used, 6));
        assert_eq!(
            report_packets(Request::ProcessInfo { pid: Some(12) }, ""),
            Err(AdminError::UnknownProcess(12))
        );
    }

    #[test]
    fn parameters_follow_a_binary_count() {
        let config = config("port = 5555");
        let segment = segment(1);
        let context = context(&segment, &config);
        let mut out = Vec::new();
        report(&Request::PoolStatus, &context, &mut out).unwrap();
        let count = u32::try_from(admin::status(&context).len()).unwrap();
        let head = [&b"b\0\0\0\x12ArraySize\0"[..], &count.to_be_bytes()].concat();
        assert!(out.starts_with(&head));
        let rows = packet_texts(&out[head.len()..]);
        assert_eq!((rows.len(), rows[rows.len() - 1].as_str()), (count as usize + 1, "b|CommandComplete"));
        let port = "b|ProcessConfig|port|5555|Port for client connections, over TCP/IP and on the Unix-domain sockets.";
        assert!(rows.contains(&port.to_owned()), "{rows:?}");
    }

    #[test]
    fn requests_map_to_admin_commands() {
        let config = config("");
        let segment = segment(1);
        let classified = |request: Request| classify(&request, &context(&segment, &config));
        let command = |command| Ok(RequestKind::Command(command));
        assert_eq!(classified(Request::Attach { node: 1 }), command(Command::Attach { node: 1 }));
        assert_eq!(
            classified(Request::Detach { node: 1, gracefully: true }),
            command(Command::Detach { node: 1, gracefully: true })
        );
        for switchover in [false, true] {
            assert_eq!(
                classified(Request::Promote { node: 1, switchover, gracefully: false }),
                command(Command::Promote {
                    node: 1,
                    switchover: true,
                    gracefully: false,
                    accepts_slot_loss: false,
                    may_use_sql: switchover
                })
            );
        }
        assert_eq!(classified(Request::NodeCount), Ok(RequestKind::Report));
        for request in [
            Request::Attach { node: 2 },
            Request::Detach { node: -1, gracefully: false },
            Request::Promote { node: i64::MAX, switchover: false, gracefully: false },
            Request::Recover { node: 2 },
        ] {
            assert!(matches!(classified(request), Err(AdminError::UnknownNode { end: 2, .. })));
        }
    }

    #[test]
    fn command_completion_has_the_expected_type() {
        let letter = |request| {
            let mut out = Vec::new();
            put_command_complete(&request, &mut out);
            packet_texts(&out).concat()
        };
        for (request, kind) in [
            (Request::Attach { node: 1 }, 'c'),
            (Request::Recover { node: 1 }, 'c'),
            (Request::Detach { node: 1, gracefully: true }, 'd'),
            (Request::Promote { node: 1, switchover: true, gracefully: false }, 'd'),
            (Request::Stop { mode: admin::StopMode::Fast }, 't'),
            (Request::RotateLog, 'v'),
            (Request::InvalidateCache, 'g'),
            (Request::Reload, 'z'),
        ] {
            assert_eq!(letter(request), format!("{kind}|CommandComplete"));
        }
    }
}
