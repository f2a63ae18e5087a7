//! Members of the watchdog cluster, from the configuration.

use state::config::Config;
use state::shm::MAX_MEMBERS;

/// Member of the watchdog cluster; may be this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The N of `hostnameN`, equal to its `pgpool_node_id`.
    pub id: usize,
    pub host: String,
    /// Port of its watchdog.
    pub wd_port: u16,
    /// Port for clients.
    pub pgpool_port: u16,
}

/// Returns all members by number. For this one (`config.own_member`), unset ports default to those it listens
/// on. Other members without `wd_portN` cannot be reached and are left out.
pub fn members(config: &Config) -> Vec<Member> {
    let own = config.own_member;
    let port = |first: i64, second: i64| u16::try_from(if first > 0 { first } else { second }).unwrap_or(0);
    let ids = (0..MAX_MEMBERS).filter(|id| {
        *id == own
            || (config.hostname.is_set(*id)
                && !config.hostname.get(*id).is_empty()
                && *config.wd_port.get(*id) > 0)
    });
    ids.map(|id| {
        let (listen_port, client_port) =
            if id == own { (config.wd_listen_port, config.port) } else { (0, 9999) };
        Member {
            id,
            host: config.hostname.get(id).clone(),
            wd_port: port(*config.wd_port.get(id), listen_port),
            pgpool_port: port(*config.pgpool_port.get(id), client_port),
        }
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::config::parse_text;

    #[test]
    fn members_without_wd_port_are_left_out() {
        let text = "port = 5000\nuse_watchdog = on\nhostname0 = 'a'\nhostname1 = 'b'\nhostname2 = 'c'\nhostname5 = 'f'\n\
            wd_port0 = 9000\nwd_port1 = 9001\npgpool_port0 = 9999\nwd_port5 = 9005\npgpool_port5 = 5005";
        let read = |path: &std::path::Path| match path.file_name().and_then(|name| name.to_str()) {
            Some("pgpool_node_id") => Ok("1\n".to_owned()),
            _ => Err(std::io::ErrorKind::NotFound.into()),
        };
        let config = parse_text(text, std::path::Path::new("/etc/x/p.conf"), &read).unwrap().config;
        let found: Vec<_> = members(&config)
            .into_iter()
            .map(|member| (member.id, member.host, member.wd_port, member.pgpool_port))
            .collect();
        assert_eq!(config.own_member, 1);
        let of = |id, host: &str, wd_port, pgpool_port| (id, host.to_owned(), wd_port, pgpool_port);
        assert_eq!(found, [of(0, "a", 9000, 9999), of(1, "b", 9001, 5000), of(5, "f", 9005, 5005)]);
    }
}
