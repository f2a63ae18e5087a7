//! Decides which program promotes a standby, and checks that it can.

use std::io::{self, IsTerminal};
use std::str::FromStr;
use std::time::Duration;

use super::Options;
use super::login::Login;
use super::roles::FailoverAccess;
use super::servers::FoundServer;
use base::http_client::HttpClient;
use base::net::join_port;
use base::sys::host;
use cluster::discovery::patroni::Cluster;
use cluster::promotion::Quorum;
use cluster::server_control::MAY_PROMOTE_SQL;
use cluster::server_control::privileges::promotion_grants;
use sql::quote_ident;
use state::config::quote;

const PATRONI_PORT: u16 = 8008;
const PATRONI_TIMEOUT: Duration = Duration::from_secs(2);

/// Longer than Patroni's default `ttl` and `loop_wait` together.
const MANAGER_WAIT: &str = "failover_wait_timeout = 60\n";

const OWN_LINES: &str = "# pgbalancer promotes a standby if the primary fails\nfailover_by_sql = on\n";

const QUESTION: &str = "
Which program promotes a standby if the primary fails?
  pgbalancer  this one, by SQL
  patroni     Patroni, which also names the servers
  other       repmgr, pg_auto_failover, a Kubernetes operator or a cloud service
  nobody      an administrator decides";

/// Value of `--promote`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promoter {
    Pgbalancer,
    Patroni,
    Other,
    Nobody,
}

impl FromStr for Promoter {
    type Err = String;

    fn from_str(word: &str) -> Result<Promoter, String> {
        match word.to_ascii_lowercase().as_str() {
            "pgbalancer" => Ok(Promoter::Pgbalancer),
            "patroni" => Ok(Promoter::Patroni),
            "other" => Ok(Promoter::Other),
            "nobody" => Ok(Promoter::Nobody),
            _ => Err(format!("invalid value \"{word}\": must be pgbalancer, patroni, other or nobody")),
        }
    }
}

/// The decision, and its lines for the configuration file.
pub(super) struct Promotion {
    pub(super) promoter: Promoter,
    pub(super) lines: String,
    pub(super) access: Option<FailoverAccess>,
}

impl Promotion {
    /// Leaves promotions to another program.
    pub(super) fn by_other() -> Promotion {
        let lines = format!("# Another program promotes a standby; pgbalancer follows it\n{MANAGER_WAIT}");
        Promotion { promoter: Promoter::Other, lines, access: None }
    }

    /// Adds the logins for switchovers and for the servers.
    pub(super) fn grant(&mut self, access: FailoverAccess) {
        self.lines += &format!(
            "recovery_user = {}\n# The servers ask for the primary before they start\nrest_api_listen_addresses = '*'\nrest_api_server_token = {}\n",
            quote(&access.admin.name),
            quote(&access.token)
        );
        self.access = Some(access);
    }
}

/// Takes the promoter from the options, from the user, or from the servers. The first server is the primary.
pub(super) fn decide(
    options: &Options,
    servers: &mut [FoundServer],
    login: &Login,
) -> Result<Promotion, String> {
    let [primary, standbys @ ..] = servers else { return Err("no server was found".to_owned()) };
    let has_patroni = options.patroni.is_some()
        || primary.value("SELECT 1 FROM pg_stat_activity WHERE application_name LIKE 'Patroni%'").is_some();
    if has_patroni {
        eprintln!("Patroni manages these servers");
    }
    if !standbys.is_empty() {
        report_replication(primary, standbys);
    }
    let default = if has_patroni { "patroni" } else { "nobody" };
    let promoter = match options.promoter {
        Some(promoter) => promoter,
        None if io::stdin().is_terminal() && !standbys.is_empty() => ask(default)?,
        None => default.parse()?,
    };
    let mut lines = match promoter {
        Promoter::Pgbalancer if has_patroni => {
            return Err("two programs must not promote: use --promote=patroni".to_owned());
        }
        Promoter::Pgbalancer if options.superuser.is_some() => OWN_LINES.to_owned(),
        Promoter::Pgbalancer => own_lines(primary, login)?,
        Promoter::Patroni => patroni_lines(options, primary)?,
        Promoter::Other => Promotion::by_other().lines,
        Promoter::Nobody => {
            eprintln!("no standby will be promoted automatically; --promote changes that");
            "# No standby is promoted automatically: see doc/failover.md\n".to_owned()
        }
    };
    if options.is_only_instance {
        if promoter != Promoter::Pgbalancer {
            return Err("--only-instance needs --promote=pgbalancer".to_owned());
        }
        lines += &format!(
            "# No other instance and no person promotes. This counts only on this host\nonly_instance = {}\n",
            quote(&host::identity())
        );
    }
    Ok(Promotion { promoter, lines, access: None })
}

/// Repeats the question until the answer is valid.
fn ask(default: &str) -> Result<Promoter, String> {
    eprintln!("{QUESTION}");
    loop {
        eprint!("Answer [{default}]: ");
        let line = io::stdin().lines().next().and_then(Result::ok).ok_or("no answer: use --promote")?;
        match if line.trim().is_empty() { default } else { line.trim() }.parse() {
            Ok(promoter) => return Ok(promoter),
            Err(text) => eprintln!("{text}"),
        }
    }
}

/// Prints what a failover can lose.
fn report_replication(primary: &mut FoundServer, standbys: &mut [FoundServer]) {
    let sql = "SELECT current_setting('synchronous_standby_names') \
               WHERE current_setting('synchronous_commit') NOT IN ('off', 'local')";
    let Some(names) = primary.value(sql) else {
        return eprintln!("replication is asynchronous: a failover can lose the last commits");
    };
    eprintln!("replication is synchronous: {}", names.replace(char::is_control, " "));
    if Quorum::parse(&names).is_some_and(|quorum| standbys.len() <= quorum.size) {
        eprintln!(
            "WARNING: a new primary would have too few synchronous standbys to commit, so pgbalancer promotes none by itself\n\
             HINT: Add a standby. Otherwise reads go on, and writes wait for the old primary or for you."
        );
    }
    for standby in standbys {
        if standby.value(sql).is_none() {
            eprintln!(
                "WARNING: {} would replicate asynchronously as the primary\nHINT: Set synchronous_standby_names there, \
                 unless a manager does.",
                standby.address
            );
        }
    }
}

fn own_lines(primary: &mut FoundServer, login: &Login) -> Result<String, String> {
    let Login { user, database, .. } = login;

    if primary.is_superuser {
        return Ok(format!("{OWN_LINES}recovery_user = {}\n", quote(user)));
    }
    let may_promote = primary.value(MAY_PROMOTE_SQL).is_some();
    if may_promote && primary.is_monitor {
        return Ok(OWN_LINES.to_owned());
    }
    let monitor = if primary.is_monitor {
        String::new()
    } else {
        format!("GRANT pg_monitor TO {};\n", quote_ident(user))
    };
    Err(format!(
        "\"{user}\" may not promote. Run as superuser on {}, in the database {database}:\n{monitor}{}Before PostgreSQL 15, name \
             a superuser with -U. On a managed server, use --promote=other.",
        primary.address,
        promotion_grants(user)
    ))
}

fn patroni_lines(options: &Options, primary: &mut FoundServer) -> Result<String, String> {
    let address = options.patroni.clone().unwrap_or_else(|| join_port(&primary.address.host, PATRONI_PORT));
    let url = if address.contains("://") { address } else { format!("http://{address}") };
    let failed = |reason: String| {
        format!(
            "could not ask Patroni: {reason}\nName its REST API with --patroni=HOST:PORT, or use --promote=other."
        )
    };
    let client = HttpClient::new(PATRONI_TIMEOUT, None, None)?;
    let cluster: Cluster = client.get(&format!("{}/cluster", url.trim_end_matches('/'))).map_err(failed)?;
    let ports = [Some(primary.address.port.to_string()), primary.value("SHOW port")];
    let has_primary =
        cluster.topology().members.iter().any(|member| ports.contains(&Some(member.port.to_string())));
    let addresses = cluster.api_urls().join(", ");
    if !has_primary || addresses.is_empty() {
        return Err(failed(format!("{url} does not describe the cluster of {}", primary.address)));
    }
    Ok(format!(
        "# Patroni names the servers, and promotes a standby
backend_discovery = patroni
backend_discovery_addresses = {}
{MANAGER_WAIT}",
        quote(&addresses)
    ))
}
