//! Lines of a pgpool.conf that work against `profile = recommended`. `-t` and `doctor` warn of them, and
//! `--migrate --profile` comments them out.
//!
//! Such a line either was chosen for pgpool-II's one client per process, or repeats a default of pgpool-II that turns off a
//! feature of the profile. The sample files before 4.3 have a line for each parameter, so most sites never chose these values.
//!
//! Other lines that override the profile are no conflicts: time limits, the rules for logins, failback, and the parameters that
//! only pgbalancer has.

use super::profile::MAX_WORKERS;
use super::written::Written;
use super::{Config, Loaded, Note, PoolMode, ProcessManagementMode, Profile, table};

/// The user of the checks in the sample files of pgpool-II.
const PLACEHOLDER_USER: &str = "nobody";

/// A parameter, and the values with which it is a conflict.
struct Rule {
    name: &'static str,
    /// Gets the values of the files, and the whole configuration with the profile.
    applies: fn(&Written, &Config) -> bool,
    /// Continues a sentence that begins with the line.
    effect: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        name: "num_init_children",
        applies: |written, config| {
            is_sized_for_pgpool(written)
                && usize::try_from(config.num_init_children).is_ok_and(|count| count > MAX_WORKERS)
        },
        effect: "starts that many workers for thousands of clients each, which wastes memory and server logins",
    },
    Rule {
        name: "process_management_mode",
        applies: |written, config| {
            is_sized_for_pgpool(written) && config.process_management_mode == ProcessManagementMode::Dynamic
        },
        effect: "keeps spare workers, although each worker has room for thousands of clients",
    },
    Rule {
        name: "child_max_connections",
        applies: |written, config| is_sized_for_pgpool(written) && config.child_max_connections > 0,
        effect: "retires one of the few workers after that many clients",
    },
    Rule {
        name: "connection_cache",
        applies: |_, config| {
            !config.connection_cache
                && config.pool_mode != PoolMode::Session
                && !config.backend_clustering_mode.replicates()
        },
        effect: "turns transaction pooling off",
    },
    Rule {
        name: "connection_life_time",
        applies: |written, config| is_sized_for_pgpool(written) && config.connection_life_time.is_none(),
        effect: "keeps idle server connections open, so a pool does not shrink after a peak",
    },
    Rule {
        name: "allow_sql_comments",
        applies: |_, config| !config.allow_sql_comments && config.load_balance_mode,
        effect: "sends each read that begins with a comment to the primary",
    },
    Rule {
        name: "statement_level_load_balance",
        applies: |written, config| {
            config.load_balance_mode && !config.is_adaptive() && !written.is_set("load_balance_algorithm")
        },
        effect: "turns adaptive load balancing off",
    },
    Rule {
        name: "sr_check_user",
        applies: |written, config| {
            config.sr_check_user == PLACEHOLDER_USER
                && config.sr_check_period.is_none()
                && lacks_health_checks(written)
        },
        effect: "is the placeholder of pgpool-II's sample file, and the profile would log in with it",
    },
    Rule {
        name: "health_check_period",
        applies: |written, config| lacks_health_checks(written) && !config.sr_check_user.is_empty(),
        effect: "turns the health checks off",
    },
    Rule {
        name: "health_check_user",
        applies: |written, config| {
            config.health_check_user.get(0) == PLACEHOLDER_USER
                && written.config.sr_check_user != PLACEHOLDER_USER
                && lacks_health_checks(written)
        },
        effect: "is the placeholder of pgpool-II's sample file, and the profile would log in with it",
    },
];

/// Whoever sets `sessions_per_child` knows that a worker serves many clients, and has chosen the number of workers for that.
fn is_sized_for_pgpool(written: &Written) -> bool {
    !written.is_set("sessions_per_child")
}

/// True if no line turns on a health check. The users of the checks have then never been tried.
fn lacks_health_checks(written: &Written) -> bool {
    let period = &written.config.health_check_period;
    period.get(0).is_none() && period.ids().next().is_none()
}

/// Returns the lines that conflict with the recommended profile, each with its effect. The files need not have that profile yet.
pub(super) fn find(written: &Written) -> Vec<Note> {
    let config = written.complete_as_recommended();
    let mut conflicts = Vec::new();
    for rule in RULES {
        if let Some(place) = written.place(rule.name)
            && let Some(param) = table::find(rule.name)
            && (rule.applies)(written, &config)
        {
            let value = param.spec.kind.literal(&(param.field)(&config).get(None));
            let text = format!("{} = {value} {}", rule.name, rule.effect);
            conflicts.push(Note { place: Some(place.clone()), text });
        }
    }
    conflicts
}

impl Loaded {
    /// Returns a warning for each line that works against the profile of these files.
    pub fn profile_warnings(&self) -> Vec<Note> {
        if self.config.profile != Profile::Recommended {
            return Vec::new();
        }
        let mut warnings = find(&self.written);
        for warning in &mut warnings {
            warning.text.push_str("; with profile = recommended, remove this line");
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use crate::config::parse_text;

    /// Returns the numbers of the lines that get a warning.
    fn conflicts(text: &str) -> Vec<u32> {
        let loaded =
            parse_text(text, "p.conf".as_ref(), &|_| Err(std::io::ErrorKind::NotFound.into())).unwrap();
        loaded.profile_warnings().into_iter().map(|note| note.place.unwrap().line).collect()
    }

    #[test]
    fn only_lines_that_work_against_the_profile_are_named() {
        for (text, expected) in [
            ("num_init_children = 100", &[1][..]),
            ("num_init_children = 8", &[]),
            ("num_init_children = 100\nsessions_per_child = 50", &[]),
            (
                "num_init_children = 100\nprocess_management_mode = dynamic\nchild_max_connections = 9",
                &[1, 2, 3],
            ),
            ("connection_cache = off\nconnection_life_time = 0\nallow_sql_comments = off", &[1, 2, 3]),
            ("connection_cache = off\npool_mode = session\nconnection_life_time = 600", &[]),
            ("statement_level_load_balance = off", &[1]),
            ("statement_level_load_balance = off\nload_balance_algorithm = weighted_random", &[]),
            ("statement_level_load_balance = off\nallow_sql_comments = off\nload_balance_mode = off", &[]),
            ("sr_check_user = ann\nhealth_check_period = 0\nhealth_check_user = nobody", &[2, 3]),
            ("sr_check_user = ann\nhealth_check_period = 5\nhealth_check_user = nobody", &[]),
            ("sr_check_user = nobody\nsr_check_period = 0", &[1]),
            ("sr_check_user = nobody\nsr_check_period = 10", &[]),
            ("health_check_timeout = 20\nenable_pool_hba = off\nauto_failback = off", &[]),
        ] {
            assert_eq!(conflicts(&format!("{text}\nprofile = recommended")), expected, "{text}");
            assert!(conflicts(text).is_empty(), "{text}");
        }
    }
}
