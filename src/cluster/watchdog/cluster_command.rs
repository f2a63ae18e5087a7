//! Commands of an operator to all members, in pgpool-II's format.

use serde::{Deserialize, Serialize};

use super::payload::{from_json, to_json};

/// Command that all members execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Reload the configuration.
    Reload,
    /// Rotate the log file.
    RotateLog,
    /// Shut down; the first letter of the mode (smart, fast, immediate).
    Stop(char),
}

#[derive(Serialize, Deserialize)]
struct CommandMessage {
    /// Meaningless between members, but pgpool-II requires it.
    #[serde(rename = "IPCSharedKey", default)]
    shared_key: i64,
    #[serde(rename = "Command")]
    command: String,
    #[serde(rename = "nArgs", default)]
    count: usize,
    /// pgpool-II 4.3.5 crashes if the list is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    argument_list: Vec<Argument>,
}

#[derive(Serialize, Deserialize)]
struct Argument {
    arg_name: String,
    arg_value: String,
}

impl ClusterCommand {
    /// Data of the packet.
    pub fn data(self) -> Vec<u8> {
        let mode = |letter: char| Argument { arg_name: "mode".to_owned(), arg_value: letter.to_string() };
        let (command, argument) = match self {
            ClusterCommand::Reload => ("RELOAD_CONFIG_CLUSTER", None),
            ClusterCommand::RotateLog => ("LOGROTATE_CLUSTER", None),
            ClusterCommand::Stop(letter) => ("SHUTDOWN_CLUSTER", Some(mode(letter))),
        };
        let argument_list: Vec<Argument> = argument.into_iter().collect();
        let command = command.to_owned();
        let count = argument_list.len();
        to_json(&CommandMessage { shared_key: 0, command, count, argument_list })
    }

    /// Parses the data of a packet; `None` if the command is not supported.
    pub fn read(data: &[u8]) -> Option<ClusterCommand> {
        let message: CommandMessage = from_json(data)?;
        match message.command.as_str() {
            "RELOAD_CONFIG_CLUSTER" => Some(ClusterCommand::Reload),
            "LOGROTATE_CLUSTER" => Some(ClusterCommand::RotateLog),
            "SHUTDOWN_CLUSTER" => {
                let mode = message.argument_list.iter().find(|argument| argument.arg_name == "mode")?;
                mode.arg_value
                    .chars()
                    .next()
                    .filter(|letter| "sfi".contains(*letter))
                    .map(ClusterCommand::Stop)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_commands_round_trip_and_others_are_rejected() {
        for what in [ClusterCommand::Reload, ClusterCommand::RotateLog, ClusterCommand::Stop('i')] {
            assert_eq!(ClusterCommand::read(&what.data()), Some(what));
        }
        assert!(!String::from_utf8(ClusterCommand::Reload.data()).unwrap().contains("argument_list"));
        let real = br#"{"IPCSharedKey":7,"Command":"SHUTDOWN_CLUSTER","nArgs":1,
            "argument_list":[{"arg_name":"mode","arg_value":"f"}]}"#;
        assert_eq!(ClusterCommand::read(real), Some(ClusterCommand::Stop('f')));
        for other in ["", "{}", r#"{"Command":"SHUTDOWN_CLUSTER"}"#, r#"{"Command":"REELECT_LEADER"}"#] {
            assert_eq!(ClusterCommand::read(other.as_bytes()), None, "{other}");
        }
    }
}
