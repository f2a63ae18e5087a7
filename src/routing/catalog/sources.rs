//! The queries for the system catalogs, and how their rows are read. No I/O.
//!
//! They need no privileges. They call no function such as `pg_get_viewdef`, because those wait for locks on tables.
//! Their connection has `search_path = pg_catalog`.

use super::definition::{Attachment, Attribute, Definition, FunctionRow, Language, RelationRow};
use super::named_ddl::RelationNames;
use super::schema_cache::{Body, FIRST_USER_OID, Oid};
use super::{known_functions, node_tree};
use sql::{
    Access, Code, Events, SettingGroups, has_login_command, may_change_shared_objects, may_choose_rows,
};
use state::shm::stable_hash;

/// Bytes of a stored tree that are read. Writing such a tree costs the server more time than scanning it costs us.
pub(super) const MAX_TREE: usize = 4 << 20;

/// Bytes of the source of a function that are read. A source is much slower to scan than a tree, while the server can store it
/// without looking at it. The longest functions of common extensions have less than half of this.
const MAX_SOURCE: usize = 256 << 10;

/// What the queries return in place of a text that they do not read.
const UNREAD: &str = "?";

/// Expands to an SQL expression for a column with code, or for [`UNREAD`].
///
/// Statements wait while a check reads new code, and any role can create code of any size. So a text beyond its limit is not read.
/// `octet_length` finds that out without fetching the text. Temporary objects are not read at all: by default every role may
/// create them, and the schema cache leaves them out anyway.
macro_rules! code {
    ($column:literal, $limit:literal, schema = $schema:expr) => {
        concat!(
            "CASE WHEN ",
            $column,
            " IS NULL THEN NULL WHEN octet_length(",
            $column,
            "::text) > ",
            $limit,
            " OR pg_is_other_temp_schema(",
            $schema,
            ") THEN '?' ELSE ",
            $column,
            "::text END"
        )
    };
    ($column:literal, $limit:literal, relation = $relation:literal) => {
        code!(
            $column,
            $limit,
            schema = concat!("(SELECT relnamespace FROM pg_class r WHERE r.oid = ", $relation, ")")
        )
    };
}

/// Added to the version of each row, so that a sum of versions also counts the rows.
const ROW: u64 = 1 << 40;

/// The column of `pg_constraint` with the table that a foreign key refers to.
const REFERENCED_TABLE: &str = "confrelid";

/// Number of keys in a range, a power of two. Their versions are compared as one sum.
pub(super) const RANGE: Oid = 1024;

/// Changes with the catalogs that decide how a literal is read, and that have no rows in the schema cache.
pub(super) const LITERAL_CATALOGS_SQL: &str = "concat((SELECT sum(hashtext(concat(oid, enumlabel))) FROM pg_enum), ':', \
     (SELECT sum(xmin::text::int8) FROM (SELECT xmin FROM pg_ts_config UNION ALL SELECT xmin FROM pg_ts_config_map \
     UNION ALL SELECT xmin FROM pg_ts_dict) search))";

/// The rows of one catalog that belong to the schema cache.
pub(super) struct Source {
    pub(super) catalog: &'static str,
    condition: &'static str,
    /// Any key other than `oid` stands for several rows, and the columns are aggregates.
    key: &'static str,
    /// `{tree}` and `{source}` are the limits of [`code!`]; `{sqlbody}`, `{inherits}` and `{final}` depend on the version.
    columns: &'static str,
    pub(super) read: fn(&mut Fields<'_>) -> Option<Definition>,
    pub(super) partial: Partial,
}

/// What a partial check does with a source.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Partial {
    /// DDL for named relations does not change it.
    Skip,
    /// Compares all rows after DDL for a function.
    Functions,
    /// Compares all rows, since DDL does not name its sequences, and CREATE INDEX usually marks no name. If the exact names
    /// are known, this is like `Read`.
    Compare(&'static str),
    /// Reads the rows that have a changed relation in this column.
    Read(&'static str),
    /// The same, if one of these relations has code.
    ReadCode(&'static str),
}

/// Selects rows of a source.
#[derive(Clone, Copy)]
pub(super) enum Keys<'a> {
    All,
    Above(Oid),
    These(&'a [Oid]),
    /// The rows with one of these values in a column.
    Among(&'static str, &'a [Oid]),
    /// The rows of `pg_class` with one of these names, in any schema.
    Named(&'a RelationNames),
}

impl Source {
    const fn new(
        catalog: &'static str,
        condition: &'static str,
        columns: &'static str,
        read: fn(&mut Fields<'_>) -> Option<Definition>,
    ) -> Source {
        Source { catalog, condition, key: "oid", columns, read, partial: Partial::Skip }
    }

    const fn partial(self, partial: Partial) -> Source {
        Source { partial, ..self }
    }

    const fn grouped_by(self, key: &'static str) -> Source {
        Source { key, ..self }
    }

    /// Returns an expression that changes with each update of a row.
    fn version(&self) -> String {
        match self.catalog {
            // A view has no `xmin`.
            "pg_roles" => format!("hashtext(concat(oid, rolname, rolsuper, rolinherit)) + {ROW}"),
            _ => format!("xmin::text::int8 + {ROW}"),
        }
    }

    /// Returns an expression for the sum of the versions of all rows.
    pub(super) fn fingerprint_sql(&self) -> String {
        format!(
            "(SELECT coalesce(sum({}), 0) FROM {} WHERE {})",
            self.version(),
            self.catalog,
            self.condition
        )
    }

    /// Returns the query for the key and the version of all rows.
    pub(super) fn versions_sql(&self) -> String {
        self.sql("", "")
    }

    /// Returns the same query for the range that begins with the key `$1`.
    pub(super) fn range_versions_sql(&self) -> String {
        self.sql("", &format!("AND {} BETWEEN $1::oid AND ($1::oid::int8 + {RANGE} - 1)::oid", self.key))
    }

    /// Returns the query for the first key and the fingerprint of each range.
    pub(super) fn ranges_sql(&self) -> String {
        let Source { catalog, condition, key, .. } = self;
        format!(
            "SELECT {key}::int8 & -{RANGE}, sum({}) FROM {catalog} WHERE {condition} GROUP BY 1",
            self.version()
        )
    }

    /// True if each change of its rows invalidates a relation that exists already. A check may also belong to a domain.
    pub(super) fn describes_relations(&self) -> bool {
        !matches!(self.partial, Partial::Skip | Partial::Functions)
            && !matches!(self.catalog, "pg_class" | "pg_constraint")
    }

    /// Returns the query for key, version and columns, and the value of its `$1`, if it has one.
    pub(super) fn rows_sql(&self, keys: Keys<'_>, major_version: u32) -> (String, Option<String>) {
        let columns = self
            .columns
            .replace("{tree}", &MAX_TREE.to_string())
            .replace("{source}", &MAX_SOURCE.to_string())
            .replace("{sqlbody}", if major_version >= 14 { "prosqlbody" } else { "NULL" })
            .replace("{inherits}", if major_version >= 16 { "inherit_option" } else { "true" })
            .replace("{final}", &(major_version >= 16).to_string());
        let among = |column: &str, oids: &[Oid]| {
            let list: Vec<String> = oids.iter().map(Oid::to_string).collect();
            (format!("AND {column} = ANY ($1)"), Some(format!("{{{}}}", list.join(","))))
        };
        let (filter, argument) = match keys {
            Keys::All => (String::new(), None),
            Keys::Above(last) => (format!("AND {} > $1", self.key), Some(last.to_string())),
            Keys::These(keys) => among(self.key, keys),
            // That column has no index, but `pg_depend` leads from a table (1259) to the constraints (2606) that use it.
            Keys::Among(REFERENCED_TABLE, oids) => {
                let (filter, argument) = among(REFERENCED_TABLE, oids);
                let dependents = "SELECT objid FROM pg_depend WHERE refclassid = 1259 AND refobjid = ANY ($1) AND classid = 2606";
                (format!("{filter} AND oid = ANY (ARRAY({dependents}))"), argument)
            }
            Keys::Among(column, oids) => among(column, oids),
            Keys::Named(names) => {
                let element = |name: &str| format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\""));
                let list: Vec<String> = names.iter().map(|(_, name)| element(name)).collect();
                ("AND relname = ANY ($1)".to_owned(), Some(format!("{{{}}}", list.join(","))))
            }
        };
        (self.sql(&format!(", {columns}"), &filter), argument)
    }

    fn sql(&self, columns: &str, filter: &str) -> String {
        let Source { catalog, condition, key, .. } = self;
        let (sum, grouping) = if *key == "oid" { ("", "") } else { ("sum", "GROUP BY 1") };
        let version = self.version();
        format!(
            "SELECT {key}, {sum}({version}){columns} FROM {catalog} c WHERE {condition} {filter} {grouping}"
        )
    }
}

/// Returns about how many rows a fingerprint stands for.
pub(super) fn row_count(fingerprint: u128) -> u64 {
    (fingerprint / u128::from(ROW)) as u64
}

const SCHEMAS: Source = Source::new(
    "pg_namespace",
    "nspname NOT LIKE 'pg\\_t%'",
    "nspname, (SELECT string_agg(grantee::text, ' ') FROM aclexplode(coalesce(nspacl, acldefault('n', nspowner))) \
     WHERE privilege_type = 'USAGE')",
    |row| Some(Definition::Schema { name: row.string()?, users: row.oids()? }),
);

const RELATIONS: Source = Source::new(
    "pg_class",
    "oid >= 16384 AND relkind NOT IN ('i', 'I', 't') AND relpersistence <> 't'",
    "relnamespace, relname, relkind, relpersistence = 'u', relrowsecurity, relhassubclass, reltype, \
     hashtext(concat(relowner, relacl)), relnatts, relhastriggers OR relhasrules OR relchecks > 0 OR relrowsecurity, \
     relam >= 16384",
    relation,
);

const TYPES: Source = Source::new(
    "pg_type",
    "oid >= 16384 AND typtype <> 'c' AND typarray <> 0",
    concat!(
        "typnamespace, typname, typbasetype, typarray, ",
        code!("typdefaultbin", "{tree}", schema = "typnamespace")
    ),
    |row| {
        let schema = row.number()?;
        let name = row.string()?;
        Some(Definition::Type {
            schema,
            name,
            base: row.number()?,
            array: row.number()?,
            default: row.tree()?,
        })
    },
);

const RULE_COLUMNS: &str = concat!(
    "ev_class, ev_type, concat(",
    code!("ev_action", "{tree}", relation = "ev_class"),
    ", ",
    code!("ev_qual", "{tree}", relation = "ev_class"),
    ")"
);

const POLICY_COLUMNS: &str = concat!(
    "polrelid, polcmd, concat(",
    code!("polqual", "{tree}", relation = "polrelid"),
    ", ",
    code!("polwithcheck", "{tree}", relation = "polrelid"),
    ")"
);

/// The objects of PostgreSQL.
pub(super) const BUILTINS: [Source; 4] = [
    Source { condition: "nspname IN ('pg_catalog', 'information_schema')", ..SCHEMAS },
    Source { condition: "oid < 16384 AND relkind IN ('r', 'v')", ..RELATIONS },
    Source { condition: "oid < 16384 AND typtype <> 'c' AND typcategory <> 'A'", ..TYPES },
    Source::new("pg_proc", "oid < 16384", "pronamespace, proname, provolatile, proretset", |row| {
        let schema = row.number()?;
        let name = row.string()?;
        let volatility = row.letter()?;
        Some(Definition::Function(Box::new(FunctionRow {
            schema,
            name,
            volatility,
            returns_set: row.flag()?,
            ..FunctionRow::default()
        })))
    }),
];

/// The catalogs that tell which schemas a role may use. Shared servers often hide them, so the schema cache works without.
pub(super) const ROLE_CATALOGS: [&str; 4] =
    ["pg_database", "pg_db_role_setting", "pg_roles", "pg_auth_members"];

/// The objects of one database.
pub(super) const SOURCES: [Source; 19] = [
    Source::new("pg_database", "datname = current_database()", "datdba", |row| {
        Some(Definition::Database { owner: row.number()? })
    }),
    Source::new("pg_roles", "true", "rolname, rolsuper, rolinherit", |row| {
        Some(Definition::Role { name: row.string()?, is_superuser: row.flag()?, inherits: row.flag()? })
    }),
    Source::new("pg_auth_members", "true", "string_agg(roleid::text, ' ') FILTER (WHERE {inherits}), {final}", |row| {
        Some(Definition::Memberships { groups: row.oids()?, is_final: row.flag()? })
    })
    .grouped_by("member"),
    SCHEMAS,
    RELATIONS.partial(Partial::Compare("oid")),
    TYPES,
    // The families are integers, texts with a deterministic collation, `numeric` and `uuid`. 100 is the default collation.
    Source::new(
        "pg_attribute",
        "attrelid >= 16384 AND attnum > 0",
        "string_agg(atttypid::text, ' '), sum(hashtext(concat(attnum, attname, atttypid, atttypmod, attcollation, attacl))), \
         string_agg(attnum::text, ' ') FILTER (WHERE attidentity <> ''), \
         string_agg(concat_ws(' ', attnum, CASE WHEN atttypid IN (20, 21, 23) THEN 1 WHEN atttypid IN (25, 1043) \
         AND (attcollation = 100 OR attcollation NOT IN (SELECT oid FROM pg_collation WHERE NOT collisdeterministic)) THEN 2 \
         WHEN atttypid = 1700 THEN 3 WHEN atttypid = 2950 THEN 4 ELSE 0 END, attnotnull AND NOT EXISTS \
         (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n' AND NOT convalidated), attname), chr(1))",
        columns,
    )
    .grouped_by("attrelid")
    .partial(Partial::Read("attrelid")),
    Source::new("pg_inherits", "true", "string_agg(inhparent::text, ' ')", |row| Some(Definition::Parents(row.oids()?)))
        .grouped_by("inhrelid")
        .partial(Partial::Read("inhrelid")),
    // 1790 is the type `refcursor`. For the SET clauses, only the compressed size is known without fetching them.
    Source::new(
        "pg_proc",
        "oid >= 16384",
        concat!(
            "pronamespace, proname, CASE WHEN prorettype = 1790 THEN 'v' ELSE provolatile END, \
             (SELECT lanname FROM pg_language l WHERE l.oid = prolang), probin, ",
            code!("prosrc", "{source}", schema = "pronamespace"),
            ", concat(",
            code!("{sqlbody}", "{tree}", schema = "pronamespace"),
            ", ",
            code!("proargdefaults", "{tree}", schema = "pronamespace"),
            "), (SELECT concat_ws(' ', aggtransfn::oid, aggfinalfn::oid, aggcombinefn::oid, aggmtransfn::oid, aggminvtransfn::oid, \
             aggmfinalfn::oid) FROM pg_aggregate WHERE prokind = 'a' AND aggfnoid = c.oid), \
             concat_ws(' ', prorettype, proargtypes, array_to_string(proallargtypes, ' ')), \
             CASE WHEN pronargs > 0 AND pronargs - pronargdefaults <= 1 THEN proargtypes[0] ELSE 0 END, \
             CASE WHEN prosecdef THEN proowner ELSE 0 END, \
             CASE WHEN pg_column_size(proconfig) > 1024 OR pg_is_other_temp_schema(pronamespace) THEN '?' \
             ELSE array_to_string(proconfig, chr(1)) END, proretset, \
             CASE WHEN prolang >= 16384 THEN array_to_string(proargnames, ' ') END, xmin"
        ),
        function,
    )
    .partial(Partial::Functions),
    // The OIDs are those of the functions for the actions of foreign keys, which are taken from `pg_constraint`.
    Source::new(
        "pg_trigger",
        "tgenabled <> 'D' AND tgfoid NOT BETWEEN 1646 AND 1655",
        concat!(
            "tgrelid, tgtype, tgfoid, tgisinternal, tgdeferrable, ",
            code!("tgqual", "{tree}", relation = "tgrelid")
        ),
        trigger,
    )
    .partial(Partial::ReadCode("tgrelid")),
    Source::new("pg_rewrite", "oid >= 16384", RULE_COLUMNS, |row| {
        let relation = row.number()?;
        let events = match row.letter()? {
            '1' => Events::NONE,
            '2' => Events::UPDATE,
            '3' => Events::INSERT,
            _ => Events::DELETE,
        };
        Some(Definition::Attached { relation, kind: Attachment::Trigger, events, body: row.tree()? })
    })
    .partial(Partial::ReadCode("ev_class")),
    Source::new("pg_policy", "true", POLICY_COLUMNS, |row| {
        let relation = row.number()?;
        let events = match row.letter()? {
            'a' => Events::INSERT,
            'w' => Events::UPDATE,
            'd' => Events::DELETE,
            _ => Events::NONE,
        };
        Some(Definition::Attached { relation, kind: Attachment::Policy, events, body: row.tree()? })
    })
    .partial(Partial::ReadCode("polrelid")),
    Source::new("pg_attrdef", "true", concat!("adrelid, ", code!("adbin", "{tree}", relation = "adrelid")), |row| {
        let relation = row.number()?;
        let events = Events::INSERT | Events::UPDATE;
        Some(Definition::Attached { relation, kind: Attachment::Expression, events, body: row.tree()? })
    })
    .partial(Partial::Read("adrelid")),
    // A column of a unique index becomes 0 unless it has its own collation and operator class. 3500 is `anyenum`, and 403 is btree.
    // The last column has the operators of indexes with an unknown access method; `any` is `row_choice::ANY_OPERATOR`.
    Source::new(
        "pg_index",
        "indrelid >= 16384",
        "string_agg(indkey::text, ' '), string_agg((SELECT string_agg(coalesce((SELECT attnum FROM pg_attribute \
         WHERE attrelid = indrelid AND attnum = indkey[n - 1] AND attcollation = indcollation[n - 1] \
         AND ((class, CASE atttypid WHEN 1043 THEN 25 ELSE atttypid END) IN \
         (SELECT oid, opcintype FROM pg_opclass WHERE opcdefault AND opcmethod = 403) \
         OR class IN (SELECT oid FROM pg_opclass WHERE opcdefault AND opcmethod = 403 AND opcintype = 3500))), 0)::text, ' ') \
         FROM unnest(indclass::oid[]) WITH ORDINALITY k (class, n)), ',') \
         FILTER (WHERE indisunique AND indisvalid AND indimmediate AND NOT indisexclusion AND indpred IS NULL), \
         string_agg((SELECT string_agg(coalesce(oprname::text, 'any'), ' ') FROM pg_opclass k \
         LEFT JOIN pg_amop ON amopfamily = opcfamily LEFT JOIN pg_operator o ON o.oid = amopopr AND o.oid >= 16384 \
         WHERE k.oid = ANY (indclass::oid[]) AND opcmethod IN (SELECT oid FROM pg_am WHERE oid >= 16384 AND amname <> 'bloom')), ' ') \
         FILTER (WHERE 16384 <= ANY (indclass::oid[]))",
        |row| {
            let columns = row.oids()?;
            let unique = row.text()?.split_terminator(',').map(oids).collect::<Option<_>>()?;
            let inexact_operators = row.text()?.split_whitespace().map(Box::from).collect();
            Some(Definition::Indexes { columns, unique, inexact_operators })
        },
    )
    .grouped_by("indrelid")
    .partial(Partial::Compare("indrelid")),
    Source::new(
        "pg_constraint",
        "oid >= 16384 AND contype = 'c'",
        concat!("conrelid, contypid, ", code!("conbin", "{tree}", schema = "connamespace")),
        expression,
    )
    .partial(Partial::ReadCode("conrelid")),
    // The copies of a key in the partitions of the referring table are left out, because their parent stands for them.
    Source::new(
        "pg_constraint",
        "oid >= 16384 AND contype = 'f' AND (conparentid = 0 OR confrelid <> (SELECT referenced \
         FROM (SELECT oid, confrelid FROM pg_constraint) p (parent, referenced) WHERE parent = conparentid))",
        "confrelid, conrelid, confdeltype, confupdtype",
        foreign_key,
    )
    .partial(Partial::Read(REFERENCED_TABLE)),
    Source::new("pg_operator", "oid >= 16384", "oprnamespace, oprname, oprcode::oid, oprleft, oprright", |row| {
        Some(Definition::Operator {
            schema: row.number()?,
            name: row.string()?,
            function: row.number()?,
            types: [row.number()?, row.number()?],
        })
    }),
    Source::new("pg_cast", "oid >= 16384", "castsource, casttarget, castfunc, castcontext = 'i'", |row| {
        Some(Definition::Cast { types: [row.number()?, row.number()?], function: row.number()?, is_implicit: row.flag()? })
    }),
    Source::new("pg_event_trigger", "evtenabled <> 'D'", "evtevent", |_| Some(Definition::EventTrigger)),
];

fn relation(row: &mut Fields<'_>) -> Option<Definition> {
    Some(Definition::Relation(RelationRow {
        schema: row.number()?,
        name: row.string()?,
        kind: row.letter()?,
        is_unlogged: row.flag()?,
        has_row_security: row.flag()?,
        has_children: row.flag()?,
        row_type: row.number()?,
        privileges: stable_hash(&row.text()?),
        columns: row.number()?,
        has_code: row.flag()?,
        has_unknown_storage: row.flag()?,
    }))
}

fn columns(row: &mut Fields<'_>) -> Option<Definition> {
    let types = row.oids()?;
    let shape = stable_hash(&row.text()?);
    let identities = row.oids()?;
    let attribute = |text: &str| {
        let mut parts = text.splitn(4, ' ');
        let number = parts.next()?.parse().ok()?;
        let family = parts.next()?.parse().ok()?;
        Some(Attribute {
            number,
            family,
            is_not_null: parts.next()? == "t",
            name: stable_hash(&parts.next()?),
        })
    };
    // A table with the separator in a name has no keys.
    let attributes = row.text()?.split('\x01').map(attribute).collect::<Option<_>>().unwrap_or_default();
    Some(Definition::Columns { types, shape, identities, attributes })
}

fn function(row: &mut Fields<'_>) -> Option<Definition> {
    let schema = row.number()?;
    let name = row.string()?;
    let volatility = row.letter()?;
    let language_name = row.text()?;
    let library = row.string()?;
    let source = row.text()?;
    let chooses_rows = language_name == "sql" && may_choose_rows(source);
    let language = match language_name {
        "internal" => Language::Internal,
        "c" => Language::C(library),
        "sql" | "plpgsql" => Language::Readable,
        _ => Language::Other,
    };
    let mut body = *row.tree()?;
    if language == Language::Readable && source == UNREAD {
        body.merge(&Body::unread());
        // The server allows DDL only in a VOLATILE function.
        let may_have_ddl = volatility == 'v';
        body.code.changes_definitions = may_have_ddl;
        body.code.changes_others = may_have_ddl;
        body.changes_shared_objects = may_have_ddl;
        body.has_login_command = may_have_ddl;
    } else if language == Language::Readable {
        body.code.merge(&Code::scan(source));
        body.call_uses = sql::call_uses(source);
        body.changes_shared_objects = may_change_shared_objects(source);
        body.has_login_command = has_login_command(source);
    } else if language == Language::Internal {
        body.code.reads_settings |= known_functions::reads_settings(source);
        if let Some(change) = known_functions::by_symbol(source) {
            body.code.add(change);
        }
    } else if language == Language::Other {
        body.code.merge(&Code::scan_other_language(language_name, Some(source).filter(|it| *it != UNREAD)));
    }
    // The steps of an aggregate.
    body.objects
        .extend(row.oids()?.into_iter().filter(|step| *step != 0).map(|step| (Access::Operator, step)));
    // Arguments and results pass the checks of their domains.
    body.objects
        .extend(row.oids()?.into_iter().filter(|oid| *oid >= FIRST_USER_OID).map(|oid| (Access::Type, oid)));
    let only_argument = row.number()?;
    let definer = row.number()?;
    let settings = row.text()?;
    if settings == UNREAD {
        body.merge(&Body::unread());
    }
    let setting = |name: &str| settings.split('\x01').find_map(|it| it.strip_prefix(name)).map(str::to_owned);
    let search_path = setting("search_path=");
    let role = setting("role=");
    let mut own_settings = SettingGroups::NONE;
    for (name, _) in settings.split('\x01').filter_map(|it| it.split_once('=')) {
        let name = name.to_lowercase();
        own_settings |= SettingGroups::of(&name);
        body.code.local_changes.insert(sql::StateChange::Setting(name.into()));
    }
    // Of the functions with a query, the planner inlines only those in SQL that return a set.
    let returns_set = row.flag()?;
    body.chooses_rows = returns_set && (body.chooses_rows || chooses_rows);
    let argument_names = row.text()?.split(' ');
    if language_name.contains("python") && sql::stores_data_in_sd(source, argument_names) {
        body.code.add(sql::StateChange::Process);
    }
    let row = FunctionRow {
        schema,
        name,
        volatility,
        returns_set,
        language,
        body,
        only_argument,
        definer,
        search_path,
        role,
        own_settings,
        version: row.number()?,
    };
    Some(Definition::Function(Box::new(row)))
}

fn trigger(row: &mut Fields<'_>) -> Option<Definition> {
    /// Bit of `tgtype`.
    const INSTEAD: u8 = 64;
    let relation = row.number()?;
    let bits = row.number()?;
    let function = row.number()?;
    let is_internal = row.flag()?;
    let is_deferrable = row.flag()?;
    let mut body = row.tree()?;
    // Before PostgreSQL 15, the copy of a trigger for a partition is internal, too.
    if !is_internal || function >= FIRST_USER_OID {
        body.objects.insert((Access::Call, function));
    }
    body.is_deferred = is_deferrable && body.objects.contains(&(Access::Call, function));
    let kind = if bits & INSTEAD != 0 {
        Attachment::InsteadTrigger
    } else if body.objects.contains(&(Access::Call, function)) {
        Attachment::Trigger
    } else {
        Attachment::Expression
    };
    Some(Definition::Attached { relation, kind, events: Events::of_trigger(bits), body })
}

/// Reads a foreign key, as code of the table that it refers to.
///
/// Its triggers would not tell enough. `TRUNCATE … CASCADE` also follows a key that is NOT ENFORCED, or whose triggers are
/// disabled. The actions of such a key count, too, so that nothing changes when they begin to run.
fn foreign_key(row: &mut Fields<'_>) -> Option<Definition> {
    let relation = row.number()?;
    let referring = row.number()?;
    let mut body = Box::<Body>::default();
    let mut events = Events::NONE;
    body.objects.insert((Access::Write(Events::TRUNCATE), referring));
    for event in [Events::DELETE, Events::UPDATE] {
        let action = match row.letter()? {
            // NO ACTION and RESTRICT.
            'a' | 'r' => continue,
            'c' => event,
            _ => Events::UPDATE,
        };
        if action == Events::UPDATE {
            events |= event;
        }
        body.objects.insert((Access::Write(action), referring));
    }
    Some(Definition::Attached { relation, kind: Attachment::ForeignKey, events, body })
}

/// Reads a check of a table or of a domain.
fn expression(row: &mut Fields<'_>) -> Option<Definition> {
    let events = Events::INSERT | Events::UPDATE;
    Some(match (row.number()?, row.number()?, row.tree()?) {
        (0, domain, body) => Definition::DomainCheck { domain, body },
        (relation, _, body) => Definition::Attached { relation, kind: Attachment::Expression, events, body },
    })
}

/// Reads a set of numbers with blanks between them.
fn oids(text: &str) -> Option<Vec<Oid>> {
    let mut oids: Vec<Oid> = text.split_whitespace().map(|oid| oid.parse().ok()).collect::<Option<_>>()?;
    oids.sort_unstable();
    oids.dedup();
    Some(oids)
}

/// The remaining columns of a row. Each method takes one, and returns `None` if it is missing or malformed.
pub(super) struct Fields<'a>(pub(super) std::slice::Iter<'a, Option<String>>);

impl<'a> Fields<'a> {
    /// NULL is an empty text.
    fn text(&mut self) -> Option<&'a str> {
        Some(self.0.next()?.as_deref().unwrap_or_default())
    }

    pub(super) fn string(&mut self) -> Option<String> {
        self.text().map(str::to_owned)
    }

    pub(super) fn number<T: std::str::FromStr>(&mut self) -> Option<T> {
        self.text()?.parse().ok()
    }

    fn letter(&mut self) -> Option<char> {
        self.text()?.chars().next()
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        Some(self.letter()? == 't')
    }

    fn oids(&mut self) -> Option<Vec<Oid>> {
        oids(self.text()?)
    }

    /// Reads one stored tree, or two that are concatenated.
    fn tree(&mut self) -> Option<Box<Body>> {
        let text = self.text()?;
        let is_unread = text.starts_with(UNREAD) || text.ends_with(UNREAD);
        Some(Box::new(if is_unread { Body::unread() } else { node_tree::scan(text) }))
    }
}
