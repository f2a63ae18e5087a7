//! PCP requests: a packet type and a short body.

use super::error::PcpError;
use admin::StopMode;
use cluster::watchdog::ClusterCommand;

/// Parsed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// `M`: ask for a salt.
    Salt,
    /// `R`: user name, and the hash of password and salt.
    Login { user: Vec<u8>, password_hash: Vec<u8> },
    /// `A`: set a parameter of this connection.
    SetParameter { name: String, value: String },
    /// `B`: list all parameters.
    PoolStatus,
    /// `C`.
    Attach { node: i64 },
    /// `D`, gracefully `d`.
    Detach { node: i64, gracefully: bool },
    /// `F`: end online recovery. pgpool-II ignores it and sends no answer.
    StopRecovery,
    /// `G`.
    InvalidateCache,
    /// `H`: health check statistics of a node.
    HealthStats { node: i64 },
    /// `I`: state of one node, or of all.
    NodeInfo { node: Option<i64> },
    /// `J`, gracefully `j`.
    Promote { node: i64, switchover: bool, gracefully: bool },
    /// `L`.
    NodeCount,
    /// `N`: list the worker processes.
    ProcessCount,
    /// `O`: online recovery.
    Recover { node: i64 },
    /// `P`: connections of one worker process, or of all.
    ProcessInfo { pid: Option<i64> },
    /// `T`.
    Stop { mode: StopMode },
    /// `V`.
    RotateLog,
    /// `W`: state of one watchdog member, or of all.
    WatchdogInfo { member: Option<i64> },
    /// `Z`.
    Reload,
    /// `t`, and `V` and `Z` with the scope `c`: execute the command on all watchdog members.
    ClusterCommand(ClusterCommand),
    /// `X`: close the connection.
    Disconnect,
}

impl Request {
    /// Parses a packet.
    ///
    /// # Errors
    /// Error for the client, in pgpool-II's words.
    pub(super) fn parse(kind: u8, body: &[u8]) -> Result<Request, PcpError> {
        let node = || parse_number(body).ok_or_else(|| PcpError::not_a_number("node ID", body));
        Ok(match kind {
            b'M' => Request::Salt,
            b'R' => parse_login(body)?,
            b'A' => parse_set_parameter(body)?,
            b'B' => Request::PoolStatus,
            b'C' => Request::Attach { node: node()? },
            b'D' | b'd' => Request::Detach { node: node()?, gracefully: kind == b'd' },
            b'F' => Request::StopRecovery,
            b'G' => Request::InvalidateCache,
            b'H' => Request::HealthStats { node: node()? },
            b'I' => {
                let node = node()?;
                Request::NodeInfo { node: (node != -1).then_some(node) }
            }
            b'J' | b'j' => parse_promote(body, kind == b'j')?,
            b'L' => Request::NodeCount,
            b'N' => Request::ProcessCount,
            b'O' => Request::Recover { node: node()? },
            b'P' => {
                let pid = parse_number(body).ok_or_else(|| PcpError::not_a_number("process ID", body))?;
                Request::ProcessInfo { pid: (pid != 0).then_some(pid) }
            }
            b'T' => Request::Stop { mode: parse_stop_mode(body)? },
            b't' => Request::ClusterCommand(ClusterCommand::Stop(parse_stop_mode(body)?.letter())),
            b'V' if body.first() == Some(&b'c') => Request::ClusterCommand(ClusterCommand::RotateLog),
            b'V' => Request::RotateLog,
            b'W' => {
                let member = parse_number(body).ok_or_else(|| PcpError::not_a_number("watchdog ID", body))?;
                Request::WatchdogInfo { member: (member != -1).then_some(member) }
            }
            b'Z' if body.first() == Some(&b'c') => Request::ClusterCommand(ClusterCommand::Reload),
            b'Z' => Request::Reload,
            b'X' => Request::Disconnect,
            _ => {
                let detail = format!("unknown PCP packet type \"{}\"", char::from(kind).escape_default());
                return Err(PcpError::fatal("PCP processing request", detail));
            }
        })
    }
}

/// Splits off the first string of a body. The last string may lack its NUL.
fn split_string(body: &[u8]) -> (&[u8], &[u8]) {
    match body.iter().position(|byte| *byte == 0) {
        Some(end) => {
            let (text, rest) = body.split_at(end);
            (text, rest.get(1..).unwrap_or_default())
        }
        None => (body, &[]),
    }
}

fn parse_number(body: &[u8]) -> Option<i64> {
    std::str::from_utf8(split_string(body).0).ok()?.parse().ok()
}

fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn parse_login(body: &[u8]) -> Result<Request, PcpError> {
    let (user, rest) = split_string(body);
    if user.is_empty() || rest.is_empty() {
        return Err(PcpError::fatal(
            "failed to authenticate PCP user",
            "error while reading authentication packet",
        ));
    }
    Ok(Request::Login { user: user.to_vec(), password_hash: split_string(rest).0.to_vec() })
}

fn parse_set_parameter(body: &[u8]) -> Result<Request, PcpError> {
    let (name, rest) = split_string(body);
    if name.is_empty() || rest.is_empty() {
        let message = "set configuration parameter failed";
        return Err(PcpError::error(message, "invalid pcp packet received from client"));
    }
    Ok(Request::SetParameter { name: lossy_text(name), value: lossy_text(split_string(rest).0) })
}

/// Format: `"ID "`, NUL, and `n` or `s`; before version 4.3 only the number.
fn parse_promote(body: &[u8], gracefully: bool) -> Result<Request, PcpError> {
    let (id, rest) = split_string(body);
    let node = parse_number(id.strip_suffix(b" ").unwrap_or(id))
        .ok_or_else(|| PcpError::not_a_number("node ID", id))?;
    Ok(Request::Promote { node, switchover: rest.first() == Some(&b's'), gracefully })
}

fn parse_stop_mode(body: &[u8]) -> Result<StopMode, PcpError> {
    let mode = body.first().map(|byte| char::from(*byte));
    let known = mode.and_then(|letter| StopMode::parse(letter.encode_utf8(&mut [0; 4])));
    known.ok_or_else(|| {
        let letter = mode.map(|letter| letter.escape_default().to_string()).unwrap_or_default();
        let detail = format!("invalid shutdown mode \"{letter}\"");
        PcpError::error("PCP: error while processing shutdown request", detail)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn requests_of_all_tool_versions_are_parsed() {
        let detach = |gracefully| Request::Detach { node: 1, gracefully };
        let promote = |switchover, gracefully| Request::Promote { node: 1, switchover, gracefully };
        for (kind, body, expected) in [
            (b'M', &b""[..], Request::Salt),
            (b'R', b"ann\0abc\0", Request::Login { user: b"ann".to_vec(), password_hash: b"abc".to_vec() }),
            (
                b'A',
                b"client_min_messages\0debug1\0",
                Request::SetParameter { name: "client_min_messages".into(), value: "debug1".into() },
            ),
            (b'B', b"", Request::PoolStatus),
            (b'C', b"1\0", Request::Attach { node: 1 }),
            (b'C', b"1", Request::Attach { node: 1 }),
            (b'C', b"-7\0", Request::Attach { node: -7 }),
            (b'D', b"1\0", detach(false)),
            (b'd', b"1\0", detach(true)),
            (b'F', b"", Request::StopRecovery),
            (b'G', b"", Request::InvalidateCache),
            (b'H', b"0\0", Request::HealthStats { node: 0 }),
            (b'I', b"3\0", Request::NodeInfo { node: Some(3) }),
            (b'I', b"-1\0", Request::NodeInfo { node: None }),
            (b'J', b"1 \0n", promote(false, false)),
            (b'J', b"1 \0s", promote(true, false)),
            (b'j', b"1 \0s", promote(true, true)),
            (b'J', b"1\0", promote(false, false)),
            (b'L', b"", Request::NodeCount),
            (b'N', b"", Request::ProcessCount),
            (b'O', b"2\0", Request::Recover { node: 2 }),
            (b'P', b"0\0", Request::ProcessInfo { pid: None }),
            (b'P', b"77\0", Request::ProcessInfo { pid: Some(77) }),
            (b'T', b"s", Request::Stop { mode: StopMode::Smart }),
            (b't', b"f", Request::ClusterCommand(ClusterCommand::Stop('f'))),
            (b'T', b"i", Request::Stop { mode: StopMode::Immediate }),
            (b'V', b"l", Request::RotateLog),
            (b'V', b"c", Request::ClusterCommand(ClusterCommand::RotateLog)),
            (b'W', b"-1\0", Request::WatchdogInfo { member: None }),
            (b'Z', b"l", Request::Reload),
            (b'Z', b"c", Request::ClusterCommand(ClusterCommand::Reload)),
            (b'X', b"", Request::Disconnect),
        ] {
            assert_eq!(Request::parse(kind, body).as_ref(), Ok(&expected), "{kind} {body:?}");
        }
    }

    #[test]
    fn invalid_requests_get_the_errors_of_pgpool() {
        for (kind, body, text) in [
            (b'q', &b""[..], "FATAL: PCP processing request (unknown PCP packet type \"q\")"),
            (b'\n', b"", "FATAL: PCP processing request (unknown PCP packet type \"\\n\")"),
            (
                b'R',
                b"ann",
                "FATAL: failed to authenticate PCP user (error while reading authentication packet)",
            ),
            (
                b'R',
                b"\0\0",
                "FATAL: failed to authenticate PCP user (error while reading authentication packet)",
            ),
            (
                b'A',
                b"x",
                "ERROR: set configuration parameter failed (invalid pcp packet received from client)",
            ),
            (b'T', b"x", "ERROR: PCP: error while processing shutdown request (invalid shutdown mode \"x\")"),
            (b't', b"", "ERROR: PCP: error while processing shutdown request (invalid shutdown mode \"\")"),
            (b'C', b"", "ERROR: invalid PCP request (\"\" is not a node ID)"),
            (b'I', b"one\0", "ERROR: invalid PCP request (\"one\" is not a node ID)"),
            (b'J', b" \0s", "ERROR: invalid PCP request (\" \" is not a node ID)"),
            (b'P', b"1x\0", "ERROR: invalid PCP request (\"1x\" is not a process ID)"),
        ] {
            assert_eq!(Request::parse(kind, body).unwrap_err().to_string(), text);
        }
    }

    proptest! {
        #[test]
        fn any_bytes_never_panic(kind: u8, body in proptest::collection::vec(any::<u8>(), 0..256)) {
            // An error repeats the input, which fits in one packet.
            if let Err(refusal) = Request::parse(kind, &body) {
                prop_assert!(refusal.to_string().len() < 2048);
            }
        }

        #[test]
        fn node_numbers_are_parsed(node in -1000_i64..1000) {
            let body = format!("{node}\0");
            prop_assert_eq!(Request::parse(b'C', body.as_bytes()), Ok(Request::Attach { node }));
        }
    }
}
