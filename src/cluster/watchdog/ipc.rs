//! IPC socket of the watchdog for programs on this host (`wd_cli`, external health checks), in pgpool-II's
//! format: a letter, the length (4 bytes), JSON. Uses no sockets.

use std::path::PathBuf;

use serde_json::{Value, json};
use subtle::ConstantTimeEq;

use super::payload::from_json;
use super::{LivenessEvent, members};
use state::config::Config;

/// Maximum length of the data.
pub const MAX_LENGTH: usize = 16 * 1024;

// Types of answers.
const RESULT_OK: u8 = b'7';
const RESULT_BAD: u8 = b'6';

// Types of requests.
const STATUS_CHANGE: u8 = b'2';
const GET_MEMBERS: u8 = b'3';
const GET_VARIABLE: u8 = b'v';

// Node status of `wd_cli --inform`.
const DEAD: i64 = 1;
const ALIVE: i64 = 2;
const STARTED: i64 = 3;

/// Directory of the socket and the port in its name.
pub fn socket_location(config: &Config) -> (PathBuf, u16) {
    let own = members(config).into_iter().find(|member| member.id == config.own_member);
    (config.path(&config.wd_ipc_socket_dir), own.map_or(0, |own| own.wd_port))
}

/// File name of the socket.
pub fn socket(port: u16) -> String {
    format!(".s.PGPOOLWD_CMD.{port}")
}

/// Request of a local program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpcRequest {
    /// Result of an external health check.
    StatusChange(LivenessEvent),
    /// Asks for the list of members, or for one of them.
    List(Option<i64>),
    /// Asks for `WDState`, `QuorumState` or `Escalated`.
    Variable(String),
}

/// Parses the first five bytes: type and length of the data that follows.
///
/// # Errors
/// If the data would be longer than `MOST`.
pub fn head(bytes: [u8; 5]) -> Result<(u8, usize), String> {
    let [kind, length @ ..] = bytes;
    match usize::try_from(u32::from_be_bytes(length)) {
        Ok(length) if length <= MAX_LENGTH => Ok((kind, length)),
        _ => Err(format!("a command is no longer than {MAX_LENGTH} bytes")),
    }
}

impl IpcRequest {
    /// Parses a request to member `own`. `key` is `wd_authkey`.
    ///
    /// # Errors
    /// The reason why it is rejected.
    pub fn read(kind: u8, data: &[u8], key: &str, own: usize) -> Result<IpcRequest, String> {
        let data = data.strip_suffix(b"\0").unwrap_or(data);
        let data: Value = serde_json::from_slice(data)
            .map_err(|error| format!("the command is not valid JSON: {error}"))?;
        let text = |name: &str| data.get(name).and_then(Value::as_str).unwrap_or_default();
        if !key.is_empty() && !bool::from(text("IPCAuthKey").as_bytes().ct_eq(key.as_bytes())) {
            return Err("authentication failed: the key is not wd_authkey".to_owned());
        }
        let number = |name: &str| {
            data.get(name)
                .and_then(Value::as_i64)
                .ok_or_else(|| format!("the command has no number \"{name}\""))
        };
        match kind {
            STATUS_CHANGE => liveness_event(number("NodeID")?, number("NodeStatus")?, text("Message"), own)
                .map(IpcRequest::StatusChange),
            GET_MEMBERS => {
                let id = number("NodeID")?;
                Ok(IpcRequest::List((id != -1).then_some(id)))
            }
            GET_VARIABLE => Ok(IpcRequest::Variable(text("VarName").to_owned())),
            kind => Err(format!(
                "command \"{}\" is not available on the IPC socket",
                char::from(kind).escape_default()
            )),
        }
    }
}

fn liveness_event(id: i64, status: i64, message: &str, own: usize) -> Result<LivenessEvent, String> {
    let id = usize::try_from(id).map_err(|_| format!("there is no member {id}"))?;
    let why = || match message {
        "" => "reported by an external program".to_owned(),
        why => why.chars().filter(|letter| !letter.is_control()).take(200).collect(),
    };
    Ok(match status {
        DEAD if id == own => LivenessEvent::Isolated(why()),
        DEAD => LivenessEvent::Dead(id, why()),
        ALIVE if id == own => LivenessEvent::Connected,
        ALIVE => LivenessEvent::Alive(id),
        STARTED => LivenessEvent::Started,
        status => return Err(format!("there is no node status {status}")),
    })
}

/// Encodes an answer: the data, or an error message.
pub fn answer(outcome: Result<Option<Value>, String>) -> Vec<u8> {
    let (kind, data) = match outcome {
        Ok(data) => (RESULT_OK, data),
        Err(why) => (RESULT_BAD, Some(json!({ "MESSAGE": why }))),
    };
    bytes(kind, &data.map(|data| format!("{data}\0")).unwrap_or_default())
}

fn bytes(kind: u8, data: &str) -> Vec<u8> {
    let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
    [&[kind][..], &length.to_be_bytes(), data.as_bytes()].concat()
}

/// Encodes a request for the list of members.
pub fn ask_list(key: &str) -> Vec<u8> {
    bytes(GET_MEMBERS, &json!({ "NodeID": -1, "IPCAuthKey": key }).to_string())
}

/// Encodes a report that a member is alive or dead.
pub fn encode_status_change(key: &str, member: i64, lives: bool, message: &str) -> Vec<u8> {
    let status = if lives { ALIVE } else { DEAD };
    let data = json!({ "NodeID": member, "NodeStatus": status, "Message": message, "IPCAuthKey": key });
    bytes(STATUS_CHANGE, &data.to_string())
}

/// Parses an answer from its type and data.
///
/// # Errors
/// The reason why the watchdog rejected the request.
pub fn parse_answer(kind: u8, data: &[u8]) -> Result<Value, String> {
    let data: Value = from_json(data).unwrap_or_default();
    match (kind, data.get("MESSAGE").and_then(Value::as_str)) {
        (RESULT_OK, _) => Ok(data),
        (_, Some(why)) => Err(why.escape_debug().to_string()),
        (RESULT_BAD, None) => Err("no reason given; the key may be wrong".to_owned()),
        _ => Err("the members are electing a leader".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(kind: u8, data: &str, key: &str) -> Result<IpcRequest, String> {
        IpcRequest::read(kind, data.as_bytes(), key, 0)
    }

    #[test]
    fn reports_of_external_health_checks_are_parsed() {
        let tell = |id: i64, status: i64| {
            request(b'2', &json!({"NodeID": id, "NodeStatus": status}).to_string(), "")
        };
        let why = || "reported by an external program".to_owned();
        assert_eq!(tell(2, 1), Ok(IpcRequest::StatusChange(LivenessEvent::Dead(2, why()))));
        assert_eq!(tell(2, 2), Ok(IpcRequest::StatusChange(LivenessEvent::Alive(2))));
        assert_eq!(tell(0, 1), Ok(IpcRequest::StatusChange(LivenessEvent::Isolated(why()))));
        assert_eq!(tell(0, 2), Ok(IpcRequest::StatusChange(LivenessEvent::Connected)));
        assert_eq!(tell(-1, 1).unwrap_err(), "there is no member -1");
        assert_eq!(tell(1, 9).unwrap_err(), "there is no node status 9");
        let said = "{\"NodeID\":1,\"NodeStatus\":1,\"Message\":\"no\\nanswer\"}\0";
        assert_eq!(
            request(b'2', said, ""),
            Ok(IpcRequest::StatusChange(LivenessEvent::Dead(1, "noanswer".to_owned())))
        );
    }

    #[test]
    fn request_needs_wd_authkey() {
        for (data, is_well) in [
            ("{\"NodeID\":-1}", false),
            ("{\"NodeID\":-1,\"IPCAuthKey\":\"other\"}", false),
            ("{\"NodeID\":-1,\"IPCAuthKey\":\"k\"}", true),
        ] {
            assert_eq!(request(b'3', data, "k") == Ok(IpcRequest::List(None)), is_well, "{data}");
        }
    }

    #[test]
    fn requests_and_answers_round_trip() {
        let asked = |bytes: Vec<u8>| {
            let (head_bytes, data) = bytes.split_first_chunk().unwrap();
            let (kind, length) = head(*head_bytes).unwrap();
            assert_eq!(length, data.len());
            IpcRequest::read(kind, data, "k", 0)
        };
        assert_eq!(asked(ask_list("k")), Ok(IpcRequest::List(None)));
        let error = asked(ask_list("other")).unwrap_err();
        assert!(error.contains("the key is not wd_authkey"), "{error}");
        let why = "\"cut\" off".to_owned();
        assert_eq!(
            asked(encode_status_change("k", 2, false, &why)),
            Ok(IpcRequest::StatusChange(LivenessEvent::Dead(2, why)))
        );
        assert_eq!(
            asked(encode_status_change("k", 2, true, "")),
            Ok(IpcRequest::StatusChange(LivenessEvent::Alive(2)))
        );
        let answer = |outcome| {
            let bytes = answer(outcome);
            parse_answer(bytes[0], &bytes[5..])
        };
        assert_eq!(answer(Ok(Some(json!({ "a": 1 })))), Ok(json!({ "a": 1 })));
        assert_eq!(answer(Ok(None)), Ok(Value::Null));
        assert_eq!(answer(Err("no".to_owned())), Err("no".to_owned()));
        assert!(parse_answer(RESULT_BAD, b"").unwrap_err().contains("no reason given"));
        assert_eq!(parse_answer(b'5', b"x").unwrap_err(), "the members are electing a leader");
    }

    #[test]
    fn invalid_requests_are_rejected() {
        assert!(request(b'3', "x", "").unwrap_err().contains("is not valid JSON"));
        assert!(request(b'f', "{}", "").unwrap_err().contains("is not available"));
        assert!(request(b'3', "{}", "").unwrap_err().contains("has no number \"NodeID\""));
        assert_eq!(head([b'3', 0, 0, 1, 0]), Ok((b'3', 256)));
        let error = head([b'3', 0xff, 0, 0, 0]).unwrap_err();
        assert!(error.contains("a command is no longer than"), "{error}");
        assert_eq!(answer(Ok(None)), b"7\0\0\0\0");
        assert_eq!(answer(Err("no".to_owned())), b"6\0\0\0\x11{\"MESSAGE\":\"no\"}\0");
    }
}
