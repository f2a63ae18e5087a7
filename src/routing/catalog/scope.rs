//! How a session resolves names without a schema.

use std::rc::Rc;

use sql::{DdlCode, Name, Statement, identifier};
use state::shm::{NameMask, stable_hash};

/// Schema of the extension pgtt, which adds it to every `search_path`.
pub(super) const GLOBAL_TEMPORARY_SCHEMA: &str = "pgtt_schema";

/// True for the schemas of PostgreSQL's own relations.
pub(super) fn is_system_schema(schema: &str) -> bool {
    matches!(schema, "pg_catalog" | "information_schema" | "pg_toast")
}

/// True if a search path has other schemas before `pg_catalog`.
pub fn may_hide_builtins(schemas: &[String]) -> bool {
    schemas.iter().skip(1).any(|schema| schema == "pg_catalog")
}

/// The settings that decide what a name means. If one is unknown, a name stands for its objects in all schemas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct SearchPath {
    /// Value of `search_path`.
    pub setting: Option<Rc<str>>,
    /// `current_user`.
    pub role: Option<Rc<str>>,
}

impl SearchPath {
    /// Returns the schemas of the setting in their order, also those that do not exist; `None` if they are unknown.
    pub fn schemas(&self) -> Option<Vec<String>> {
        let role = self.role.as_deref()?;
        let mut is_quoted = false;
        let items = self.setting.as_deref()?.split(move |letter| {
            is_quoted ^= letter == '"';
            letter == ',' && !is_quoted
        });
        Some(
            items
                .map(|item| identifier(item.trim_ascii()))
                .map(|name| if name == "$user" { role.to_owned() } else { name })
                .collect(),
        )
    }

    /// Returns the schemas in which DDL may find or create a relation; `None`: any.
    pub(super) fn schemas_of(&self, relation: &Name) -> Option<Vec<String>> {
        relation.schema.as_deref().map(|schema| vec![schema.to_owned()]).or_else(|| self.schemas())
    }

    /// Returns the names that this DDL may redefine.
    pub fn changed_by(&self, statement: &Statement) -> NameMask {
        if statement.defines_only_functions && statement.ddl_code != DdlCode::Any {
            return NameMask::ANY_DDL | NameMask::OTHER_OBJECTS | NameMask::TABLE_CODE | NameMask::KEYS;
        }
        let add = |mask: NameMask, name: &Name| {
            let schemas = self.schemas_of(name)?;
            Some(schemas.iter().fold(mask, |mask, schema| mask | NameMask::of_relation(schema, &name.name)))
        };
        let names = statement.defines.as_ref();
        let any =
            if statement.ddl_code == DdlCode::Any { NameMask::ALL } else { NameMask::ALL_BUT_EVENT_TRIGGERS };
        let keys = if statement.drops_index { NameMask::KEYS } else { NameMask::NONE };
        let is_plain = statement.adds_no_code && self.schemas().is_some_and(|all| !may_hide_builtins(&all));
        let code = if is_plain { NameMask::NONE } else { NameMask::TABLE_CODE };
        names.and_then(|names| names.iter().try_fold(NameMask::ANY_DDL | keys | code, add)).unwrap_or(any)
    }
}

/// All that decides which objects the names of one statement mean.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct NameScope {
    pub path: SearchPath,
    /// The names in the statement that belong to temporary relations of the session, sorted.
    pub temporary: Vec<Name>,
    /// A temporary relation may be a view, or have triggers or rules.
    pub has_temporary_code: bool,
}

impl NameScope {
    /// Returns a number that stands for this scope in a database.
    pub fn id(&self, dbname: &str) -> u64 {
        stable_hash(&(dbname, self))
    }
}

/// What a server connection has after its login, and again after RESET.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LoginDefaults {
    pub dbname: String,
    /// `session_user`.
    pub user: Option<Rc<str>>,
    pub path: SearchPath,
    /// `database_connect_query` or a login trigger has run, so that RESET may lead to other values.
    pub has_run_code: bool,
    /// The values of [`TRANSACTION_LIMITS`](sql::TRANSACTION_LIMITS) in milliseconds; 0: none.
    pub transaction_limits: [u32; 2],
    /// [`CLIENT_CHECK_INTERVAL`](sql::CLIENT_CHECK_INTERVAL) is on.
    pub checks_client: bool,
    /// In milliseconds; 0: none.
    pub statement_timeout: u32,
    /// A library of the server may record or match the literals of statements.
    pub needs_literals: bool,
    /// Names and values of the client's startup options that the connections lack.
    pub startup_settings: Vec<(String, String)>,
}

/// The search path of a session. Sessions that have not changed it share this value.
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SessionPath {
    pub login: Rc<LoginDefaults>,
    pub path: SearchPath,
    /// [`NameScope::id`] of a statement without temporary relations.
    pub id: u64,
}

impl SessionPath {
    pub fn new(login: Rc<LoginDefaults>, path: SearchPath) -> Rc<SessionPath> {
        let id = NameScope { path: path.clone(), ..NameScope::default() }.id(&login.dbname);
        Rc::new(SessionPath { login, path, id })
    }
}
