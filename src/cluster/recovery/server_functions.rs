//! SQL for the source server of a recovery: finds pgpool-II's functions and builds their calls.

use auth::pgclient::client::Row;
use sql::quote_literal;
use state::config::Backend;

/// Function that runs the script of a stage.
pub(super) const RECOVERY_FUNCTION: &str = "pgpool_recovery";
/// Function that runs the script which starts the node.
pub(super) const REMOTE_START_FUNCTION: &str = "pgpool_remote_start";

pub(super) const CHECKPOINT: &str = "CHECKPOINT";
pub(super) const IS_STANDBY: &str = "SELECT pg_catalog.pg_is_in_recovery()";

/// Finds the functions in any schema, if owned by a superuser or by `recovery_user`.
///
/// `recovery_user` is a superuser, so it must not call a function that any role could have created in a schema
/// with public CREATE.
pub(super) const FIND_FUNCTIONS: &str = "SELECT p.proname, pg_catalog.quote_ident(n.nspname), p.pronargs \
    FROM pg_catalog.pg_proc AS p \
    JOIN pg_catalog.pg_namespace AS n ON n.oid = p.pronamespace \
    JOIN pg_catalog.pg_roles AS r ON r.oid = p.proowner \
    WHERE p.proname IN ('pgpool_recovery', 'pgpool_remote_start') \
    AND (r.rolsuper OR r.rolname = current_user)";

/// Function on the server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Function {
    /// Quoted identifier.
    schema: String,
    arguments: usize,
}

/// Functions on the server, each in the newest supported version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Functions {
    stage: Option<Function>,
    remote_start: Option<Function>,
}

impl Functions {
    /// Reads the result of `FIND_FUNCTIONS`.
    pub(super) fn of(rows: &[Row]) -> Functions {
        let newest = |name: &str, forms: &[usize]| {
            let function = |row: &Row| match row.as_slice() {
                [Some(found), Some(schema), Some(arguments)] if found == name => {
                    Some(Function { schema: schema.clone(), arguments: arguments.parse().ok()? })
                }
                _ => None,
            };
            let found = rows.iter().filter_map(function);
            found.filter(|f| forms.contains(&f.arguments)).max_by_key(|f| f.arguments)
        };
        Functions {
            stage: newest(RECOVERY_FUNCTION, &[3, 4, 5, 6, 7]),
            remote_start: newest(REMOTE_START_FUNCTION, &[2]),
        }
    }

    /// Returns the first required function that is missing.
    pub(super) fn missing(&self, with_stage: bool) -> Option<&'static str> {
        if with_stage && self.stage.is_none() {
            return Some(RECOVERY_FUNCTION);
        }
        self.remote_start.is_none().then_some(REMOTE_START_FUNCTION)
    }

    /// Builds the call that runs the script of a stage.
    pub(super) fn stage(&self, command: &str, source: &Backend, target: &Backend) -> Option<String> {
        let all = [
            quote_literal(command),
            quote_literal(&target.hostname),
            quote_literal(&target.data_directory),
            quote_literal(&source.port.to_string()),
            target.id.to_string(),
            quote_literal(&target.port.to_string()),
            quote_literal(&source.hostname),
        ];
        let function = self.stage.as_ref()?;
        Some(call(function, RECOVERY_FUNCTION, all.get(..function.arguments)?))
    }

    /// Builds the call that runs the script which starts the node.
    pub(super) fn remote_start(&self, target: &Backend) -> Option<String> {
        let arguments = [quote_literal(&target.hostname), quote_literal(&target.data_directory)];
        Some(call(self.remote_start.as_ref()?, REMOTE_START_FUNCTION, &arguments))
    }
}

fn call(function: &Function, name: &str, arguments: &[String]) -> String {
    format!("SELECT {}.{name}({})", function.schema, arguments.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(functions: &[(&str, &str, usize)]) -> Vec<Row> {
        let row = |(name, schema, arguments): &(&str, &str, usize)| {
            vec![Some((*name).to_owned()), Some((*schema).to_owned()), Some(arguments.to_string())]
        };
        functions.iter().map(row).collect()
    }

    fn backend(id: usize, hostname: &str, port: u16, data_directory: &str) -> Backend {
        let hostname = hostname.to_owned();
        let data_directory = data_directory.to_owned();
        Backend {
            id,
            hostname,
            port,
            weight: 1.0,
            data_directory,
            application_name: String::new(),
            allow_to_failover: true,
            always_primary: false,
            replication: None,
            priority: 1,
            tls: None,
            password_command: None,
            kerberos: None,
            require_auth: Default::default(),
            options: String::new(),
        }
    }

    #[test]
    fn stage_call_uses_newest_supported_function() {
        let source = backend(0, "pr", 5432, "/p");
        let target = backend(2, "st", 5434, "/it's");
        let cases = [
            (vec![3, 4, 5, 6, 7], "'s', 'st', '/it''s', '5432', 2, '5434', 'pr'"),
            (vec![6, 3, 5, 4], "'s', 'st', '/it''s', '5432', 2, '5434'"),
            (vec![3, 4, 5], "'s', 'st', '/it''s', '5432', 2"),
            (vec![3, 4], "'s', 'st', '/it''s', '5432'"),
            (vec![3], "'s', 'st', '/it''s'"),
            // Unknown newer versions do not hide the supported ones.
            (vec![8, 3, 1], "'s', 'st', '/it''s'"),
        ];
        for (forms, arguments) in cases {
            let list: Vec<_> = forms.iter().map(|form| (RECOVERY_FUNCTION, "\"My\"", *form)).collect();
            let call = Functions::of(&rows(&list)).stage("s", &source, &target);
            assert_eq!(call, Some(format!("SELECT \"My\".pgpool_recovery({arguments})")), "{forms:?}");
        }
    }

    #[test]
    fn remote_start_call_is_quoted() {
        let functions = Functions::of(&rows(&[(REMOTE_START_FUNCTION, "public", 2)]));
        let call = functions.remote_start(&backend(1, "st", 5434, "C:\\x"));
        assert_eq!(call.as_deref(), Some("SELECT public.pgpool_remote_start('st', E'C:\\\\x')"));
        assert_eq!(functions.stage("s", &backend(0, "", 1, ""), &backend(1, "", 1, "")), None);
    }

    #[test]
    fn missing_functions_are_reported() {
        let cases = [
            (vec![], true, Some(RECOVERY_FUNCTION)),
            (vec![], false, Some(REMOTE_START_FUNCTION)),
            (vec![(RECOVERY_FUNCTION, "public", 7)], true, Some(REMOTE_START_FUNCTION)),
            (
                vec![(RECOVERY_FUNCTION, "public", 2), (REMOTE_START_FUNCTION, "public", 2)],
                true,
                Some(RECOVERY_FUNCTION),
            ),
            (vec![(RECOVERY_FUNCTION, "public", 3), (REMOTE_START_FUNCTION, "public", 2)], true, None),
            (vec![(REMOTE_START_FUNCTION, "public", 2)], false, None),
        ];
        for (functions, with_stage, missing) in cases {
            assert_eq!(Functions::of(&rows(&functions)).missing(with_stage), missing, "{functions:?}");
        }
        assert_eq!(
            Functions::of(&[vec![None], vec![Some(RECOVERY_FUNCTION.to_owned()), None, None]]),
            Functions::default()
        );
    }
}
