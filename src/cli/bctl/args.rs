//! Command line of `bctl`, defined with clap. Doc comments are the help texts.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde_json::Number;

use super::since::Since;
use admin::{MAX_WEIGHT, Weight};

/// Version text after the program name.
pub(super) const VERSION: &str = concat!("(pgbalancer) ", env!("CARGO_PKG_VERSION"));

pub(super) const AFTER_HELP: &str = "\
Commands of two words can be joined by a hyphen: `nodes-attach 1` is the same as `nodes attach 1`.
Options may stand before or after the command. Missing ones are read from the environment
(BCTL_HOST, BCTL_PORT, BCTL_CLUSTER, BCTL_USERNAME, BCTL_PASSWORD_FILE, BCTL_FORMAT, BCTL_TOKEN), then from
~/.config/bctl/config.toml (host, port, tls, cacert, username, password_file, format, token).

Exit codes: 0 success, 1 failure, 2 connection failed, 3 access denied, 4 wrong usage.";

/// Administers a running pgbalancer over its REST API.
#[derive(Debug, Parser)]
#[command(name = "bctl", version = VERSION, after_help = AFTER_HELP, arg_required_else_help = true)]
pub(super) struct CommandLine {
    #[command(flatten)]
    pub(super) options: Options,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Options of all commands.
#[derive(Debug, Default, Args)]
pub(super) struct Options {
    /// Host of the REST API: name, address, or unix:PATH for its Unix socket [default: localhost]
    #[arg(short = 'H', long, global = true, value_name = "HOST")]
    pub(super) host: Option<String>,
    /// Port of the REST API [default: 8080]
    #[arg(short, long, global = true, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) port: Option<u16>,
    /// Cluster, if the service has several
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) cluster: Option<String>,
    /// Use HTTPS; the certificate is verified with --cacert or the CA certificates of this host
    #[arg(long, global = true)]
    pub(super) tls: bool,
    /// Use HTTPS, and verify the server certificate with the CA certificates in this file
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) cacert: Option<PathBuf>,
    /// User to log in as
    #[arg(short = 'U', long, global = true, value_name = "NAME")]
    pub(super) username: Option<String>,
    /// File that contains the password in its first line
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,
    /// Prompt for the password
    #[arg(short = 'W', long, global = true)]
    pub(super) password: bool,
    /// Print requests and responses to standard error
    #[arg(short, long, global = true)]
    pub(super) verbose: bool,
    /// Print no messages about success or failure
    #[arg(short, long, global = true)]
    pub(super) quiet: bool,
    /// Print tables
    #[arg(short, long, global = true)]
    pub(super) table: bool,
    /// Print JSON
    #[arg(short, long, global = true)]
    pub(super) json: bool,
    /// Print without colors
    #[arg(long, global = true)]
    pub(super) no_color: bool,
    /// Do not ask for confirmation
    #[arg(long, global = true)]
    pub(super) yes: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show an overview of pgbalancer
    Status,
    /// List the clusters, if the service has several
    Clusters,
    /// Stop pgbalancer
    Stop {
        /// smart: wait for clients to disconnect; fast: terminate sessions; immediate: exit at once
        #[arg(short, long, value_enum, default_value_t = Mode::Smart)]
        mode: Mode,
    },
    /// Reload the configuration
    Reload,
    /// Rotate the log file
    Logrotate,
    /// Hold new transactions
    Pause,
    /// Release held transactions
    Resume,
    /// Show, attach, detach or promote the PostgreSQL servers
    Nodes {
        #[command(subcommand)]
        command: Option<Nodes>,
        /// Show this node
        id: Option<u16>,
    },
    /// Show worker processes, or one process by PID
    Processes {
        #[command(subcommand)]
        command: Option<Processes>,
        /// Show this process
        pid: Option<u32>,
    },
    /// Show how full the pools are, and their waiting clients
    Pools {
        /// List the single connections to the nodes instead
        #[arg(long)]
        connections: bool,
    },
    /// Show statements by node, user and database
    Traffic,
    /// Show what pgbalancer has saved, and why not more
    Gain,
    /// Show or reset adaptive load balancing data
    Ai {
        #[command(subcommand)]
        command: Option<Ai>,
    },
    /// Show what is wrong now, and the incidents of the last hour
    Health {
        #[command(subcommand)]
        command: Option<Health>,
        /// Act as a monitoring plugin: print one line, and exit with 0 (OK), 1 (WARNING), 2 (CRITICAL) or 3 (UNKNOWN)
        #[arg(long)]
        check: bool,
    },
    /// Show, cancel or terminate client sessions
    Sessions {
        #[command(subcommand)]
        command: Option<Sessions>,
        /// Show only the session that uses this server process
        #[arg(long, value_name = "PID")]
        backend_pid: Option<u32>,
    },
    /// Show expensive or blocked statements, or block one in an emergency
    Statements {
        #[command(subcommand)]
        command: Option<Statements>,
    },
    /// Show the errors of clients by SQLSTATE, user and statement
    Errors,
    /// Show or change the rules that limit statements
    Rules {
        #[command(subcommand)]
        command: Option<Rules>,
    },
    /// Show sessions that wait for locks on the servers, and the sessions that block them
    Locks,
    /// Show or clear the query cache
    Cache {
        #[command(subcommand)]
        command: Option<Cache>,
    },
    /// Show the instances that act as one
    Members,
    /// Show, start or stop the watchdog
    Watchdog {
        #[command(subcommand)]
        command: Option<Watchdog>,
    },
    /// Show recent events, or follow new ones
    Events {
        /// Print new events as they occur
        #[arg(short, long)]
        follow: bool,
        /// Start this long ago (15m), at this time (14:30, "2027-01-08 14:30"), or after the event with this number
        #[arg(long, value_name = "WHEN")]
        since: Option<Since>,
        /// Show readings instead: results of health checks, statistics and process starts
        #[arg(short, long)]
        readings: bool,
        /// Show each step of a completed failover, instead of one line
        #[arg(long)]
        steps: bool,
    },
    /// Show the parameters, or check a configuration file on this host
    Config {
        #[command(subcommand)]
        command: Config,
    },
    /// Show the node that a statement would be routed to, and the reason
    Route {
        sql: String,
        /// Database user
        #[arg(long, default_value = "")]
        user: String,
        /// Database name
        #[arg(long, default_value = "")]
        database: String,
        /// application_name of the session
        #[arg(long, default_value = "")]
        application: String,
        /// The session connects to read_only_port
        #[arg(long)]
        read_only_port: bool,
    },
    /// Check a configuration on this host and log in to all its servers; needs no running pgbalancer
    Doctor {
        /// Configuration file [default: that of the running pgbalancer]
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Also check the hardening list: TLS, rules for clients, access to management
        #[arg(long)]
        security: bool,
        /// List what could not be verified, and why
        #[arg(long)]
        details: bool,
    },
    /// Log in and store the token for later commands
    Login,
    /// End the token of the login, and remove it from this host
    Logout,
    /// Show nodes and sessions, refreshed every two seconds; q quits
    Top {
        /// Print once and exit
        #[arg(long)]
        once: bool,
    },
    /// Print password hashes
    #[command(arg_required_else_help = true, subcommand_negates_reqs = true)]
    Password {
        #[command(subcommand)]
        command: Option<Password>,
        #[command(flatten)]
        hash: Option<Hash>,
    },
    /// Print a completion script for a shell
    Completion { shell: Shell },
    /// Show the MQTT connection, or subscribe and publish
    Mqtt {
        #[command(subcommand)]
        command: Option<Mqtt>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Mqtt {
    /// Show the connection to the broker, its counters and the topics
    Info,
    /// Print the messages of a topic until interrupted
    Subscribe {
        /// Topic filter; + matches one level, # at the end matches any number of levels
        topic: String,
        #[command(flatten)]
        at: Broker,
    },
    /// Print all messages of pgbalancer until interrupted
    Monitor {
        #[command(flatten)]
        at: Broker,
    },
    /// Publish a message
    Publish {
        topic: String,
        message: String,
        /// Have the broker keep the message for later subscribers
        #[arg(short, long)]
        retain: bool,
        #[command(flatten)]
        at: Broker,
    },
}

/// Options for the connection to the broker.
#[derive(Debug, Args)]
pub(super) struct Broker {
    /// Broker: HOST, HOST:PORT, mqtt://HOST:PORT or mqtts://HOST:PORT [default: that of the server]
    #[arg(short, long, value_name = "BROKER", conflicts_with = "file")]
    pub(super) broker: Option<String>,
    /// Read broker, user, password and certificates from this pgbalancer configuration file
    #[arg(short, long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// User name at the broker
    #[arg(long, value_name = "NAME")]
    pub(super) mqtt_user: Option<String>,
    /// File that contains the password of this user in its first line
    #[arg(long, value_name = "FILE")]
    pub(super) mqtt_password_file: Option<PathBuf>,
    /// CA certificates to verify the broker's certificate
    #[arg(long, value_name = "FILE")]
    pub(super) cafile: Option<PathBuf>,
    /// Client certificate for the broker
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(super) cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(super) key: Option<PathBuf>,
    /// Use MQTT 5 instead of 3.1.1
    #[arg(long)]
    pub(super) mqtt5: bool,
    /// Quality of service: 0, 1 or 2
    #[arg(long, value_name = "QOS", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub(super) qos: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Mode {
    Smart,
    Fast,
    Immediate,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Debug, Subcommand)]
pub(super) enum Nodes {
    /// List all nodes
    List,
    /// Show one node
    Info { id: u16 },
    /// Print the number of nodes
    Count,
    /// Attach a node
    Attach { id: u16 },
    /// Detach a node
    Detach {
        id: u16,
        /// Wait until running transactions have finished
        #[arg(short, long)]
        gracefully: bool,
    },
    /// Recover a node from the primary (online recovery)
    Recovery { id: u16 },
    /// Promote a standby in place of the current primary (switchover)
    Promote {
        id: u16,
        /// Promote the server; this is the default
        #[arg(short, long, conflicts_with = "no_switchover")]
        switchover: bool,
        /// Only use the node as the primary; its server has been promoted already
        #[arg(long)]
        no_switchover: bool,
        /// Wait until running transactions have finished
        #[arg(short, long)]
        gracefully: bool,
        /// While there is no primary: promote the node although it may lack acknowledged commits
        #[arg(long, conflicts_with_all = ["switchover", "no_switchover", "gracefully"])]
        accept_loss: bool,
        /// State that the members which a refusal has named are stopped
        #[arg(long, requires = "accept_loss")]
        members_are_stopped: bool,
        /// Switch over although the node lacks logical slots of the primary; they are dropped
        #[arg(long, conflicts_with_all = ["no_switchover", "accept_loss"])]
        accept_slot_loss: bool,
    },
    /// Set the load balancing weight of a node
    Weight {
        id: u16,
        #[arg(value_parser = weight)]
        weight: Number,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Processes {
    /// List all processes
    List,
    /// Show one process and its connections
    Info { pid: u32 },
    /// Print the number of processes
    Count,
}

#[derive(Debug, Subcommand)]
pub(super) enum Health {
    /// Also show all counters of the health checks
    Stats,
}

#[derive(Debug, Subcommand)]
pub(super) enum Ai {
    /// Show the data
    Stats,
    /// Reset the data
    Reset,
}

#[derive(Debug, Subcommand)]
pub(super) enum Sessions {
    /// List all sessions
    List,
    /// Cancel the running statement of a session
    Cancel { id: String },
    /// Terminate a session, or all sessions of a user
    Terminate {
        #[arg(required_unless_present = "of_user")]
        id: Option<String>,
        /// Terminate all sessions of this user, on all members
        #[arg(long, value_name = "NAME", conflicts_with = "id")]
        of_user: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct TopStatements {
    /// Column to sort by
    #[arg(long, value_enum, default_value = "time")]
    pub(super) sort: StatementOrder,
    /// Number of statements
    #[arg(long, default_value_t = 20)]
    pub(super) limit: usize,
    /// Print the totals once and exit
    #[arg(long)]
    pub(super) once: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum StatementOrder {
    Time,
    Calls,
    Wait,
    Errors,
    Rows,
}

#[derive(Debug, Subcommand)]
pub(super) enum Statements {
    /// Show the statements with the highest load, refreshed at a terminal; q quits
    Top(TopStatements),
    /// List the statements that have become slower than their own past during the last day
    Slower,
    /// List the blocked statements
    Blocked,
    /// Reject a statement, also with other literals
    Block {
        /// Its fingerprint, as in `sessions`, or the statement itself
        statement: String,
        /// Reason, which clients get with the error
        #[arg(short, long, default_value = "")]
        reason: String,
    },
    /// Allow a blocked statement again
    Unblock {
        /// Its fingerprint, or the statement itself
        statement: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Rules {
    /// List the rules with their counts
    List,
    /// Add a rule, or replace the one with its name
    Set(Box<admin::RuleDefinition>),
    /// Remove a rule
    Drop { name: String },
}

#[derive(Debug, Subcommand)]
pub(super) enum Cache {
    /// Show statistics of the cache
    Stats,
    /// Clear the cache
    Invalidate,
}

#[derive(Debug, Subcommand)]
pub(super) enum Watchdog {
    /// Show the members
    Info,
    /// Show the status of this member
    Status,
    /// Start the watchdog
    Start,
    /// Stop the watchdog
    Stop,
}

#[derive(Debug, Subcommand)]
pub(super) enum Config {
    /// Show the server's parameters, or one of them
    Show { name: Option<String> },
    /// Check a configuration file on this host
    Check { file: PathBuf },
    /// Compare a configuration file on this host with the server's parameters
    Diff { file: PathBuf },
}

#[derive(Debug, Subcommand)]
pub(super) enum Password {
    /// Print the MD5 hash of a password
    Hash(Hash),
    #[command(hide = true)]
    Encrypt { words: Vec<String> },
}

#[derive(Debug, Args)]
pub(super) struct Hash {
    /// User name, which is part of the hash
    pub(super) user: String,
    /// Password; prompted for if omitted
    #[arg(value_name = "PASSWORD")]
    pub(super) secret: Option<String>,
}

fn weight(text: &str) -> Result<Number, String> {
    let number: Option<Number> = text.parse().ok();
    let usable = |number: &Number| number.as_f64().is_some_and(|weight| Weight::new(weight).is_ok());
    number.filter(usable).ok_or_else(|| format!("a weight is a number from 0 to {MAX_WEIGHT}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_checked() {
        for good in ["0", "1", "2.5", "1e3", "1e8"] {
            assert!(weight(good).is_ok(), "{good}");
        }
        for bad in ["", "-1", "x", "100000001", "1e9", "NaN", "1 2"] {
            let error = weight(bad).unwrap_err();
            assert!(error.contains("a weight is a number from 0 to"), "{error}");
        }
    }
}
