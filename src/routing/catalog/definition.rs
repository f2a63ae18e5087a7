//! Rows of the system catalogs, reduced to what the schema cache needs. Sources and stored trees are scanned already.

use super::known_functions::{self, is_known_library};
use super::schema_cache::{Body, Oid};
use sql::{Events, SettingGroups, StateChange};

/// A row of a catalog. Its key is its OID, unless a variant names another one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Definition {
    /// The current database.
    Database {
        owner: Oid,
    },
    Role {
        name: String,
        is_superuser: bool,
        inherits: bool,
    },
    /// Key: the member. `is_final`: the grants tell about inheritance, as since PostgreSQL 16; otherwise the member does.
    Memberships {
        groups: Vec<Oid>,
        is_final: bool,
    },
    /// A schema that is not temporary. `users`: roles with USAGE; 0 is PUBLIC.
    Schema {
        name: String,
        users: Vec<Oid>,
    },
    Relation(RelationRow),
    /// Key: the relation. `shape`: hash of names and types.
    Columns {
        types: Vec<Oid>,
        shape: u64,
        /// Numbers of the identity columns.
        identities: Vec<Oid>,
        attributes: Vec<Attribute>,
    },
    /// Key: the relation. Columns have their numbers; 0 stands for an expression.
    Indexes {
        columns: Vec<Oid>,
        /// The sets of columns that are unique at all times, by the comparison that ORDER BY uses.
        unique: Vec<Vec<Oid>>,
        /// See [`super::schema_cache::Relation::inexact_operators`].
        inexact_operators: Vec<Box<str>>,
    },
    /// Key: the partition or child.
    Parents(Vec<Oid>),
    /// Code of a relation. No events: it runs for reads.
    Attached {
        relation: Oid,
        kind: Attachment,
        events: Events,
        body: Box<Body>,
    },
    Function(Box<FunctionRow>),
    /// Any type but arrays and row types. `base`: of a domain.
    Type {
        schema: Oid,
        name: String,
        base: Oid,
        array: Oid,
        default: Box<Body>,
    },
    DomainCheck {
        domain: Oid,
        body: Box<Body>,
    },
    Operator {
        schema: Oid,
        name: String,
        function: Oid,
        /// Types of its operands.
        types: [Oid; 2],
    },
    Cast {
        /// Source and target.
        types: [Oid; 2],
        function: Oid,
        is_implicit: bool,
    },
    EventTrigger,
    /// Hash of what else decides how a literal is read: labels of enums, text search, and settings of the server.
    LiteralInput(u32),
    /// A default of `search_path` that has been replaced.
    FormerPath {
        role: String,
        setting: String,
    },
}

impl Definition {
    /// Returns the relation to which the row with this key belongs, if it is one or a part of one.
    pub(super) fn relation(&self, key: Oid) -> Option<Oid> {
        match self {
            Definition::Relation(_)
            | Definition::Columns { .. }
            | Definition::Indexes { .. }
            | Definition::Parents(_) => Some(key),
            Definition::Attached { relation, .. } => Some(*relation),
            _ => None,
        }
    }
}

/// A row of `pg_attribute`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Attribute {
    pub number: Oid,
    /// Hash of its name.
    pub name: u64,
    /// Columns of the same family compare exactly with each other, and with constants; 0: none.
    pub family: u8,
    pub is_not_null: bool,
}

/// How code belongs to a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attachment {
    /// A default, a check, or a deferrable key.
    Expression,
    /// A foreign key that refers to the relation. Its events are those that update the other table.
    ForeignKey,
    /// The code applies only with row security.
    Policy,
    /// A trigger of users or a rule; also the one that defines a view.
    Trigger,
    InsteadTrigger,
}

/// A row of `pg_class`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RelationRow {
    pub schema: Oid,
    pub name: String,
    /// `relkind`.
    pub kind: char,
    pub is_unlogged: bool,
    pub has_row_security: bool,
    pub has_children: bool,
    /// The relation may have triggers, rules, checks, or policies in force.
    pub has_code: bool,
    pub row_type: Oid,
    /// Hash of owner and privileges.
    pub privileges: u64,
    pub columns: u16,
    /// Its access method is from an extension.
    pub has_unknown_storage: bool,
}

impl RelationRow {
    /// True if the rows agree in all that functions and types depend on.
    pub(super) fn has_outline_of(&self, other: &RelationRow) -> bool {
        self.schema == other.schema
            && self.name == other.name
            && self.kind == other.kind
            && self.has_row_security == other.has_row_security
            && self.row_type == other.row_type
    }
}

/// A row of `pg_proc`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FunctionRow {
    pub schema: Oid,
    pub name: String,
    /// `provolatile`; `v` also if it returns a cursor.
    pub volatility: char,
    pub returns_set: bool,
    pub language: Language,
    pub body: Body,
    /// Type of the first argument if the others are optional, or else 0.
    pub only_argument: Oid,
    /// The owner if it is SECURITY DEFINER, or else 0.
    pub definer: Oid,
    /// Values of its SET clauses.
    pub search_path: Option<String>,
    pub role: Option<String>,
    /// The groups of all settings in its SET clauses.
    pub own_settings: SettingGroups,
    /// See [`super::function_versions`]; 0 for the functions of PostgreSQL.
    pub version: u32,
}

impl FunctionRow {
    /// Returns the state that a compiled function may leave. That of other functions is in their body.
    pub(super) fn change_by_language(&self) -> Option<StateChange> {
        match &self.language {
            Language::Internal => known_functions::by_name(&self.name),
            Language::C(library) => known_functions::in_library(&self.name, library, self.volatility == 'i'),
            Language::Readable | Language::Other => None,
        }
    }

    /// True if it is written in C, and belongs to a library that pgbalancer does not know.
    pub(super) fn is_in_unknown_library(&self) -> bool {
        matches!(&self.language, Language::C(file) if !is_known_library(file))
    }
}

/// Language of a function.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Language {
    /// A part of the server.
    #[default]
    Internal,
    /// SQL or PL/pgSQL.
    Readable,
    /// With the file of its library.
    C(String),
    Other,
}
