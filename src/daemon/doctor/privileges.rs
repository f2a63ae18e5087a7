//! `bctl doctor --security`: compares the privileges of pgbalancer's users with those that the configuration needs.
//!
//! Each user is examined in its own database, on the first server that answers.

use std::collections::BTreeSet;

use super::Problem;
use super::logins::{Account, Accounts};
use super::server::{STEP_TIMEOUT, ServerFacts, log_in};
use auth::pgclient::client::{Client, ClientError};
use cluster::failover::ServerLogin;
use cluster::server_control::privileges::{PROMOTION, Privilege, execute};
use sql::quote_literal;
use state::config::{Config, RECOMMENDED_QUERY};

/// Returns a row if the user is a superuser, or can become one by SET ROLE.
const SUPERUSER_SQL: &str = "SELECT FROM pg_roles WHERE rolsuper AND pg_has_role(oid, 'MEMBER')";

/// Returns kind, name and right of each privilege that was given to the user itself.
const GRANTED_SQL: &str = "WITH own AS (SELECT * FROM pg_roles WHERE rolname = current_user)
    SELECT 'ATTRIBUTE', name, '' FROM own, LATERAL (VALUES ('CREATEROLE', rolcreaterole), ('CREATEDB', rolcreatedb),
        ('REPLICATION', rolreplication), ('BYPASSRLS', rolbypassrls)) AS it (name, is_set) WHERE is_set
    UNION SELECT 'ROLE', roleid::regrole::text, '' FROM own, pg_auth_members WHERE member = own.oid
    UNION SELECT 'FUNCTION', it.oid::regprocedure::text, privilege_type FROM own, pg_proc it, aclexplode(proacl) WHERE grantee = own.oid
    UNION SELECT 'TABLE', it.oid::regclass::text, privilege_type FROM own, pg_class it, aclexplode(relacl) WHERE grantee = own.oid
    UNION SELECT 'TABLE', attrelid::regclass::text, privilege_type FROM own, pg_attribute, aclexplode(attacl) WHERE grantee = own.oid";

/// Continues [`GRANTED_SQL`] from PostgreSQL 15 on.
const PARAMETERS_SQL: &str = "UNION SELECT 'PARAMETER', parname, privilege_type FROM own, pg_parameter_acl, aclexplode(paracl) WHERE grantee = own.oid";

/// Returns the other roles that can call or replace a SECURITY DEFINER function in `{query}`, or are members of the user.
/// The second column is the statement that ends this.
const OTHER_READERS_SQL: &str = "WITH lookup AS (SELECT oid AS id, * FROM pg_proc WHERE prosecdef
        AND lower(proname) = ANY (regexp_split_to_array(lower({query}), '\\W+'))),
    found (other, before, after) AS (
        SELECT grantee, format('REVOKE ALL ON FUNCTION %s FROM ', id::regprocedure), ' CASCADE;'
        FROM lookup, aclexplode(coalesce(proacl, acldefault('f', proowner))) WHERE grantee <> proowner
        UNION SELECT grantee, format('REVOKE CREATE ON SCHEMA %I FROM ', nspname), ' CASCADE;'
        FROM lookup JOIN pg_namespace it ON it.oid = pronamespace, aclexplode(nspacl)
        WHERE privilege_type = 'CREATE' AND grantee NOT IN (proowner, nspowner)
        UNION SELECT member, format('REVOKE %I FROM ', current_user), ';' FROM pg_auth_members WHERE pg_get_userbyid(roleid) = current_user)
    SELECT name, before || name || after FROM found LEFT JOIN pg_roles ON oid = other, coalesce(quote_ident(rolname), 'PUBLIC') name
    WHERE other = 0 OR NOT rolsuper AND rolname <> current_user ORDER BY 1, 2";

/// Returns the ordinary roles that own a function in `{query}` or its schema, that object, and the statement that ends this.
/// A role that may read the hashes anyway is trusted, as in `auth/pgclient/lookup_objects.rs`.
const OTHER_OWNERS_SQL: &str = "WITH lookup AS (SELECT it.oid::regprocedure AS id, proowner, nspname, nspowner
        FROM pg_proc it JOIN pg_namespace space ON space.oid = pronamespace, regexp_split_to_array(lower({query}), '\\W+') words
        WHERE lower(proname) = ANY (words) AND (prosecdef OR lower(nspname) = ANY (words))),
    found (other, object, remedy) AS (
        SELECT proowner, 'function ' || id, format('DROP FUNCTION %s; -- and create it again as a superuser', id) FROM lookup
        UNION SELECT CASE WHEN pg_get_userbyid(nspowner) = 'pg_database_owner' THEN datdba ELSE nspowner END,
            'schema ' || nspname, format('ALTER SCHEMA %I OWNER TO CURRENT_USER;', nspname)
        FROM lookup, pg_database WHERE datname = current_database())
    SELECT pg_get_userbyid(other), object, remedy FROM found WHERE pg_get_userbyid(other) <> current_user
        AND NOT has_column_privilege(other, 'pg_authid', 'rolpassword', 'SELECT')
        AND NOT has_column_privilege(other, 'pg_shadow', 'passwd', 'SELECT') ORDER BY 1, 2";

/// Returns the missing and the needless privileges. A user that cannot be examined is a problem, too.
pub(super) fn problems(config: &Config, accounts: &Accounts, facts: &[ServerFacts]) -> Vec<Problem> {
    // Other checks report the servers that do not answer.
    let Some(server) = facts.iter().find(|server| server.failure.is_none()) else { return Vec::new() };
    let Some(backend) = config.backends().into_iter().find(|it| it.id == server.node) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    let mut seen = BTreeSet::new();
    for account in accounts.all() {
        // Clients have their own rights, and online recovery needs a superuser.
        if ["pool_passwd", "recovery_user"].contains(&account.source)
            || !seen.insert((&account.user, &account.database))
        {
            continue;
        }
        match log_in(&backend, account, &server.databases)
            .and_then(|mut client| examine(config, account, &mut client))
        {
            Ok(found) => problems.extend(found),
            Err(error) => problems.push(Problem::new(
                format!("could not verify the privileges of {}: {error}", account.describe()),
                "let the user log in and read the system catalogs",
            )),
        }
    }
    problems
}

fn examine(config: &Config, account: &Account, client: &mut Client) -> Result<Vec<Problem>, ClientError> {
    let is_superuser = !client.rows(SUPERUSER_SQL, STEP_TIMEOUT)?.is_empty();
    let user = &account.user;
    let mut problems = match (account.source, is_superuser) {
        ("database_user", false) => Vec::new(),
        ("database_user", true) => vec![Problem::new(
            format!("all clients of a database get the rights of a superuser through {}", account.describe()),
            "set database_user to a role with only the privileges of the application",
        )],
        (_, true) => vec![Problem::new(
            format!("checks or password lookups run as \"{user}\", which has the rights of a superuser"),
            "prepare a role with \"pgbalancer init --print-sql\", and use it as sr_check_user, health_check_user and auth_user",
        )],
        (_, false) => compare(config, account, client)?,
    };
    if looks_up_passwords(config, user) && account.database.as_deref() == Some(config.auth_user_database()) {
        let sql = OTHER_READERS_SQL.replace("{query}", &quote_literal(&config.auth_query));
        for row in client.rows(&sql, STEP_TIMEOUT)? {
            let [Some(other), Some(sql)] = row.as_slice() else { return Err(ClientError::Answer("pg_proc")) };
            let text = format!("{other} has access to the lookup of password hashes (auth_query)");
            problems.push(Problem::new(text, solution(account, sql)));
        }
        let sql = OTHER_OWNERS_SQL.replace("{query}", &quote_literal(&config.auth_query));
        for row in client.rows(&sql, STEP_TIMEOUT)? {
            let [Some(other), Some(object), Some(sql)] = row.as_slice() else {
                return Err(ClientError::Answer("pg_proc"));
            };
            let text = format!(
                "{other} owns the {object} of auth_query, so it can replace the lookup and log in as any user"
            );
            problems.push(Problem::new(text, solution(account, sql)));
        }
    }
    Ok(problems)
}

/// Compares the privileges of a user that is no superuser. Other checks report a missing `pg_monitor` and a failing lookup.
fn compare(config: &Config, account: &Account, client: &mut Client) -> Result<Vec<Problem>, ClientError> {
    let user = &account.user;
    let version = client.major_version();
    let mut problems = Vec::new();
    if promotes(config, user) && account.database == Some(ServerLogin::configured(config).database) {
        for (_, privilege) in PROMOTION.iter().filter(|(since, _)| *since <= version) {
            if client.rows(&privilege.test_sql(), STEP_TIMEOUT)?.is_empty() {
                let text = format!("user \"{user}\" lacks a privilege for failover_by_sql: {privilege}");
                problems.push(Problem::new(text, solution(account, &privilege.grant_sql(user))));
            }
        }
    }
    let parameters = if version >= 15 { PARAMETERS_SQL } else { "" };
    for row in client.rows(&format!("{GRANTED_SQL} {parameters} ORDER BY 1, 2, 3"), STEP_TIMEOUT)? {
        let [Some(kind), Some(name), Some(right)] = row.as_slice() else {
            return Err(ClientError::Answer("pg_roles"));
        };
        let privilege = match kind.as_str() {
            "ATTRIBUTE" => Privilege::Attribute(name),
            "ROLE" => Privilege::Role(name),
            _ => Privilege::Object { right, kind, name },
        };
        if !is_needed(config, user, privilege) {
            let text =
                format!("user \"{user}\" has a privilege that this configuration does not need: {privilege}");
            problems.push(Problem::new(text, solution(account, &privilege.revoke_sql(user))));
        }
    }
    Ok(problems)
}

fn is_needed(config: &Config, user: &str, privilege: Privilege<'_>) -> bool {
    let serves_lookup = match privilege {
        _ if config.auth_query == RECOMMENDED_QUERY => privilege == execute("pgbalancer.password_of(text)"),
        // Another query needs the tables and functions that it names.
        Privilege::Object { right: "SELECT" | "EXECUTE", name, .. } => {
            let name = name.split('(').next().unwrap_or(name);
            config.auth_query.to_lowercase().contains(&name.to_lowercase())
        }
        _ => false,
    };
    privilege == Privilege::Role("pg_monitor")
        || privilege == execute("pgbalancer.admits_logins()")
        || (serves_lookup && looks_up_passwords(config, user))
        || (promotes(config, user) && PROMOTION.iter().any(|(_, needed)| *needed == privilege))
}

fn looks_up_passwords(config: &Config, user: &str) -> bool {
    !config.auth_query.is_empty() && config.auth_user == user
}

fn promotes(config: &Config, user: &str) -> bool {
    config.failover_by_sql && !config.has_external_manager() && ServerLogin::configured(config).user == user
}

fn solution(account: &Account, sql: &str) -> String {
    let database = account.database.as_deref().unwrap_or_default();
    format!("on the primary, in the database {database}: {sql}")
}
