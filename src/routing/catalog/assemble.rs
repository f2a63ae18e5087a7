//! Joins the rows of the catalogs into a schema cache. Pure.
//!
//! Objects without a known schema are temporary ones of other sessions, and are left out with all that belongs to them.

use std::collections::{BTreeMap, BTreeSet};

use super::definition::{Attachment, Attribute, Definition, FunctionRow, Language, RelationRow};
use super::lenient_settings::SettingReads;
use super::row_choice::{ANY_OPERATOR, Comparisons, TableKeys};
use super::schema_cache::{
    Body, Class, FIRST_USER_OID, Function, Image, ImageBuilder, Key, Oid, Relation, RelationKind, Summary,
    Type, Volatility,
};
use super::scope::{GLOBAL_TEMPORARY_SCHEMA, is_system_schema};
use super::{built_in_settings, known_functions, process_tables, table_code};
use sql::{Access, COMPUTED_NAME, Events, Name, SettingGroups, StateChange, is_transaction_time_function};
use state::shm::{NameMask, TableId, stable_hash};

/// OID of the role `pg_database_owner`.
const DATABASE_OWNER: Oid = 6171;

/// OIDs of `record`, `"any"` and the polymorphic types that accept a row.
const ANY_ROW: [Oid; 6] = [2249, 2276, 2283, 2776, 5077, 5079];

/// OID of `nextval`.
const NEXTVAL: Oid = 1574;

/// Maximum number of custom settings in a schema cache. They are read after unknown code.
const MAX_CUSTOM_SETTINGS: usize = 100;

/// Edges between objects.
pub(super) type Graph = BTreeMap<Oid, Vec<Oid>>;

#[derive(Default)]
struct Assembly<'a> {
    image: ImageBuilder,
    summary: Summary,
    schemas: BTreeMap<Oid, &'a str>,
    /// Name of each role, and whether it inherits privileges.
    roles: BTreeMap<Oid, (&'a str, bool)>,
    /// From a role to those that have its privileges. The members of 0 may use all schemas.
    members: Graph,
    /// Their members do not inherit this.
    superusers: Vec<Oid>,
    /// Roles with USAGE on any schema.
    grantees: BTreeSet<Oid>,
    /// The relations that get an entry; `None`: all.
    selection: Option<&'a BTreeSet<Oid>>,
    relations: BTreeMap<Oid, Relation>,
    table_keys: BTreeMap<u64, TableKeys>,
    /// Of all relations, selected or not.
    relation_rows: BTreeMap<Oid, &'a RelationRow>,
    row_types: BTreeSet<Oid>,
    column_types: Vec<(Oid, &'a [Oid])>,
    attributes: BTreeMap<Oid, &'a [Attribute]>,
    parents: Graph,
    custom_settings: BTreeSet<&'a str>,
    setting_reads: SettingReads<'a>,
    types: BTreeMap<Oid, Type>,
    /// Functions that do more than to compute a value.
    active_functions: BTreeSet<Oid>,
    /// Functions that ask for settings.
    asking_functions: BTreeSet<Oid>,
}

/// A schema cache before its relations are encoded.
pub(super) struct Parts {
    pub(super) relations: BTreeMap<Oid, Relation>,
    /// By [`Relation::keys`].
    pub(super) table_keys: BTreeMap<u64, TableKeys>,
    pub(super) others: OtherObjects,
}

/// All of a schema cache except the entries of its relations.
pub(super) struct OtherObjects {
    pub(super) image: Image,
    /// The relations that have a [`Relation::row_type`].
    pub(super) relations_with_type_code: BTreeSet<Oid>,
    /// There is an event trigger, or a type with code.
    pub(super) have_table_code: bool,
}

/// Returns the schema cache of these rows, each with its key. A row must come after those that it refers to, in the order of
/// `sources::SOURCES`.
pub(crate) fn assemble<'a>(rows: impl Iterator<Item = (Oid, &'a Definition)>) -> Image {
    Parts::assemble(rows, None).encode().0
}

impl Parts {
    /// Like [`assemble`]. A `selection` limits the relations, and must have all parents and children of its members.
    pub(super) fn assemble<'a>(
        rows: impl Iterator<Item = (Oid, &'a Definition)>,
        selection: Option<&'a BTreeSet<Oid>>,
    ) -> Parts {
        let rows = Vec::from_iter(rows);
        let asking_functions = built_in_settings::asking_functions(&rows);
        let mut assembly = Assembly { selection, asking_functions, ..Assembly::default() };
        if let Some(tables) = process_tables::find(rows.iter().copied()) {
            assembly.image.put(Key::ProcessTables, &tables);
        }
        for (key, row) in rows {
            assembly.add(key, row);
        }
        assembly.put_roles();
        assembly.merge_children();
        assembly.join_families();
        let types_with_code = assembly.put_types();
        let relations_with_type_code = assembly.put_row_types(&types_with_code);
        assembly.image.put(Key::LenientSettings, &assembly.setting_reads.lenient_names());
        let Assembly { mut image, relations, table_keys, summary, mut custom_settings, .. } = assembly;
        if custom_settings.len() > MAX_CUSTOM_SETTINGS {
            custom_settings.insert(COMPUTED_NAME);
        }
        image
            .put(Key::CustomSettings, &Vec::from_iter(custom_settings.into_iter().take(MAX_CUSTOM_SETTINGS)));
        image.put(Key::Summary, &summary);
        let have_table_code = summary.has_event_triggers || !types_with_code.is_empty();
        Parts {
            relations,
            table_keys,
            others: OtherObjects { image: image.finish(), relations_with_type_code, have_table_code },
        }
    }

    /// Returns the whole schema cache, and the part that a later patch needs.
    pub(super) fn encode(self) -> (Image, OtherObjects) {
        let mut image = ImageBuilder::extending(&self.others.image);
        if !self.others.have_table_code
            && let Some(calls) = table_code::builtin_calls(self.relations.values())
        {
            image.put(Key::TableCalls, &calls);
        }
        for (hash, keys) in self.table_keys {
            image.put(Key::TableKeys(hash), &keys);
        }
        for (oid, relation) in self.relations {
            image.put_name(Class::Relation, &relation.name, oid);
            image.put(Key::Object(Class::Relation, oid), &relation);
        }
        (image.finish(), self.others)
    }
}

impl<'a> Assembly<'a> {
    /// Adds a row; `None` if it is left out.
    fn add(&mut self, key: Oid, row: &'a Definition) -> Option<()> {
        match row {
            Definition::Database { owner } => self.members.entry(DATABASE_OWNER).or_default().push(*owner),
            Definition::Role { name, is_superuser, inherits } => {
                self.roles.insert(key, (name, *inherits));
                if *is_superuser {
                    self.superusers.push(key);
                } else if matches!(&**name, "pg_read_all_data" | "pg_write_all_data") {
                    self.members.entry(0).or_default().push(key);
                }
            }
            Definition::Memberships { groups, is_final } => {
                if *is_final || self.roles.get(&key)?.1 {
                    groups.iter().for_each(|group| self.members.entry(*group).or_default().push(key));
                }
            }
            Definition::Schema { name, users } => {
                self.schemas.insert(key, name);
                self.grantees.extend(users);
                self.image.put(Key::Schema(name), users);
            }
            Definition::Relation(row) => self.add_relation(key, row)?,
            Definition::Columns { types, shape, identities, attributes } => {
                self.column_types.push((self.relation_rows.get(&key)?.row_type, types));
                self.add_columns(key, *shape, identities)?;
                self.attributes.insert(key, attributes);
            }
            Definition::Indexes { unique, inexact_operators, .. } => {
                self.relations.get_mut(&key)?.inexact_operators.extend(inexact_operators.iter().cloned());
                self.add_indexes(key, unique)?
            }
            Definition::Parents(parents) if self.relations.contains_key(&key) => {
                self.parents.insert(key, parents.clone());
            }
            Definition::Parents(_) => {}
            Definition::Attached { relation, kind, events, body } => {
                self.note_settings(body);
                attach(self.relations.get_mut(relation)?, *kind, *events, body);
            }
            Definition::Function(row) => self.add_function(key, row)?,
            Definition::Type { schema, name, base, array, default } => {
                let name = self.name(*schema, name)?;
                self.note_settings(default);
                self.image.put_name(Class::Type, &name, key);
                self.types
                    .insert(key, Type { checks: (**default).clone(), casts: Vec::new(), parts: vec![*base] });
                self.types.entry(*array).or_default().parts.push(key);
            }
            Definition::DomainCheck { domain, body } => {
                self.note_settings(body);
                self.types.get_mut(domain)?.checks.merge(body);
            }
            Definition::Operator { schema, name, function, types } => {
                if name == "=" {
                    self.summary.comparisons =
                        self.summary.comparisons.max(Comparisons::with_operator(*types));
                }
                let name = self.name(*schema, name)?;
                self.image.note(key);
                self.image.put_name(Class::Operator, &name, *self.active_functions.get(function)?);
            }
            Definition::Cast { types, function, is_implicit } => {
                if *is_implicit {
                    self.summary.comparisons = self.summary.comparisons.max(Comparisons::with_cast(*types));
                }
                self.image.note(key);
                let function = *self.active_functions.get(function)?;
                // A cast from `text` to a type of users does not concern every column of type `text`.
                let has_user_type = types.iter().any(|oid| *oid >= FIRST_USER_OID);
                for oid in types.iter().filter(|oid| **oid >= FIRST_USER_OID || !has_user_type) {
                    self.types.entry(*oid).or_default().casts.push(function);
                }
            }
            Definition::FormerPath { role, setting } => self.image.put(Key::FormerPath(role, setting), &true),
            Definition::LiteralInput(hash) => self.image.note(*hash),
            Definition::EventTrigger => self.summary.has_event_triggers = true,
        }
        Some(())
    }

    fn note_settings(&mut self, body: &'a Body) {
        self.custom_settings.extend(body.code.custom_settings.iter().map(|name| &**name));
        self.setting_reads.add(&body.code);
    }

    fn add_columns(&mut self, oid: Oid, shape: u64, identities: &[Oid]) -> Option<()> {
        let relation = self.relations.get_mut(&oid)?;
        relation.shape ^= shape;
        if !identities.is_empty() {
            relation
                .on_write
                .entry(Events::INSERT | Events::UPDATE)
                .or_default()
                .objects
                .insert((Access::Call, NEXTVAL));
        }
        Some(())
    }

    fn add_indexes(&mut self, oid: Oid, unique: &[Vec<Oid>]) -> Option<()> {
        let relation = self.relations.get_mut(&oid)?;
        let row = self.relation_rows.get(&oid)?;
        // An index covers the partitions of its table, but not the children.
        if (row.kind == 'p' || !row.has_children)
            && let Some(keys) = self.attributes.get(&oid).and_then(|all| TableKeys::new(all, unique))
        {
            self.table_keys.insert(*relation.keys.insert(stable_hash(&keys)), keys);
        }
        Some(())
    }

    fn name(&self, schema: Oid, name: &str) -> Option<Name> {
        Some(Name::new(Some(self.schemas.get(&schema)?), name))
    }

    fn add_relation(&mut self, oid: Oid, row: &'a RelationRow) -> Option<()> {
        let schema = *self.schemas.get(&row.schema)?;
        let kind = match row.kind {
            _ if (schema, &*row.name) == ("pg_catalog", "pg_sequences") => RelationKind::Sequence,
            _ if is_system_schema(schema) => RelationKind::Catalog,
            'r' | 'p' | 'm' | 'c' => RelationKind::Table,
            'v' => RelationKind::View,
            'S' => RelationKind::Sequence,
            // Nothing is known about the rows of a future kind either.
            _ => RelationKind::Foreign,
        };
        self.summary.has_links |= kind == RelationKind::Foreign;
        self.summary.has_foreign_tables |= kind == RelationKind::Foreign;
        self.row_types.insert(row.row_type);
        self.relation_rows.insert(oid, row);
        if self.selection.is_some_and(|selection| !selection.contains(&oid)) {
            return None;
        }
        let mut relation = Relation {
            name: Name::new(Some(schema), &row.name),
            kind,
            table: TableId::new(schema, &row.name),
            names: NameMask::of_relation(schema, &row.name),
            is_unlogged: row.is_unlogged,
            has_row_security: row.has_row_security,
            has_children: row.has_children,
            shape: row.privileges,
            columns: row.columns,
            ..Relation::default()
        };
        if schema == GLOBAL_TEMPORARY_SCHEMA && row.is_unlogged {
            // Any use creates a temporary table, and the extension does not work any more after DISCARD ALL.
            relation.on_read.code.add(StateChange::Process);
        }
        if row.has_unknown_storage {
            relation.inexact_operators.insert(ANY_OPERATOR.into());
        }
        self.relations.insert(oid, relation);
        Some(())
    }

    fn add_function(&mut self, oid: Oid, row: &'a FunctionRow) -> Option<()> {
        self.note_settings(&row.body);
        let is_builtin = oid < FIRST_USER_OID;
        let is_immutable = row.volatility == 'i';
        let is_generator =
            matches!(row.language, Language::C(_)) && known_functions::VALUE_GENERATORS.contains(&&*row.name);
        let argument = row.only_argument;
        let mut function = Function {
            name: self.name(row.schema, &row.name)?,
            volatility: match row.volatility {
                'i' => Volatility::Immutable,
                's' if is_builtin => Volatility::StableBuiltin,
                's' => Volatility::StableUserDefined,
                _ if is_builtin || is_generator => Volatility::VolatileBuiltin,
                _ => Volatility::Volatile,
            },
            body: row.body.clone(),
            returns_set: row.returns_set,
            takes_row: (argument != 0 && self.row_types.contains(&argument)) || ANY_ROW.contains(&argument),
            search_path: row.search_path.clone(),
            role: row.role.clone().or_else(|| Some(self.roles.get(&row.definer)?.0.to_owned())),
            is_in_unknown_library: row.is_in_unknown_library(),
            built_in_settings: built_in_settings::of_function(oid, row, &self.asking_functions),
            own_settings: row.own_settings,
            ..Function::default()
        };
        self.summary.built_in_settings |= function.built_in_settings;
        self.summary.has_time_literals |= row.body.code.has_time_literal;
        if row.definer != 0 {
            // An IMMUTABLE function that it calls may return the name of the owner. The rights of the owner are the same for all callers.
            function.own_settings |= SettingGroups::OTHER;
        }
        match &row.language {
            Language::Readable | Language::Other => function.version = row.version,
            Language::Internal => {
                // `table_to_xml` and its relatives read the tables that their arguments name.
                function.is_opaque = row.name.contains("_to_xml");
                function.body.code.reads_time = is_transaction_time_function(&row.name);
            }
            Language::C(library) => {
                function.is_opaque = !is_immutable && known_functions::may_use_tables(library);
                self.summary.has_links |= library.ends_with("dblink");
            }
        }
        let change = row.change_by_language();
        function.is_compiled = matches!(row.language, Language::Internal | Language::C(_));
        let is_active = if is_immutable {
            row.language == Language::Readable && self.asking_functions.contains(&oid)
        } else {
            !function.is_compiled || change.is_some() || !function.body.code.changes.is_empty()
        };
        if is_active {
            self.active_functions.insert(oid);
        }
        if let Some(change) = change {
            function.body.code.add(change);
        }

        self.image.put_name(Class::Function, &function.name, oid);
        self.image.put(Key::Object(Class::Function, oid), &function);
        Some(())
    }

    /// Stores the roles that may use more schemas than PUBLIC.
    fn put_roles(&mut self) {
        self.summary.has_roles = !self.roles.is_empty();
        let mut privileges = Graph::new();
        self.grantees.insert(0);
        for grantee in &self.grantees {
            for member in reachable(&self.members, [*grantee]) {
                privileges.entry(member).or_default().push(*grantee);
            }
        }
        privileges.extend(self.superusers.iter().map(|role| (*role, vec![0])));
        for (role, grantees) in privileges {
            if let Some((name, _)) = self.roles.get(&role) {
                self.image.put(Key::Role(name), &grantees);
            }
        }
    }

    /// Gives each table the properties and the code of its partitions and children, so that no statement visits them.
    fn merge_children(&mut self) {
        for (oid, parents) in &self.parents {
            let Some(child) = self.relations.get(oid).cloned() else { continue };
            for ancestor in reachable(&self.parents, parents.iter().copied()) {
                let is_partitioned = self.relation_rows.get(&ancestor).is_some_and(|row| row.kind == 'p');
                let Some(ancestor) = self.relations.get_mut(&ancestor) else { continue };
                ancestor.has_descendants = true;
                ancestor.is_unlogged |= child.is_unlogged;
                ancestor.inexact_operators.extend(child.inexact_operators.iter().cloned());
                if child.kind == RelationKind::Foreign {
                    ancestor.kind = RelationKind::Foreign;
                }
                for (events, body) in &child.on_write {
                    // An UPDATE that moves a row deletes it from one partition, and inserts it into another one.
                    let may_move = is_partitioned && events.intersects(Events::ROWS);
                    let events = if may_move { *events | Events::UPDATE } else { *events };
                    ancestor.on_write.entry(events).or_default().merge(body);
                }
            }
        }
    }

    /// Gives all tables that are connected by partitioning or inheritance the ID of their first root.
    fn join_families(&mut self) {
        let mut relatives = undirected(&self.parents);
        let roots: Vec<Oid> =
            relatives.keys().copied().filter(|oid| !self.parents.contains_key(oid)).collect();
        for root in roots {
            let Some(table) = self.relations.get(&root).map(|root| root.table) else { continue };
            let family = reachable(&relatives, [root]);
            let members = family.iter().filter_map(|oid| self.relations.get(oid));
            let names = members.fold(NameMask::NONE, |names, member| names | member.names);
            for oid in family {
                relatives.remove(&oid);
                if let Some(member) = self.relations.get_mut(&oid) {
                    member.table = table;
                    member.names = names;
                }
            }
        }
    }

    /// Stores the types that have code or contain such a type, and returns their OIDs.
    fn put_types(&mut self) -> BTreeSet<Oid> {
        let has_code = |it: &Type| !it.casts.is_empty() || it.checks != Body::default();
        if !self.types.values().any(has_code) {
            return BTreeSet::new();
        }
        for (row_type, columns) in &self.column_types {
            self.types.entry(*row_type).or_default().parts = columns.to_vec();
        }
        // Sequences have no row type, and only domains have a base type.
        self.types.remove(&0);
        let containers = reversed(self.types.iter().map(|(oid, it)| (oid, &it.parts)));
        let with_code =
            reachable(&containers, self.types.iter().filter(|(_, it)| has_code(it)).map(|(oid, _)| *oid));
        for (oid, it) in self.types.iter_mut().filter(|(oid, _)| with_code.contains(oid)) {
            it.parts.retain(|part| with_code.contains(part));
            self.image.put(Key::Object(Class::Type, *oid), it);
        }
        with_code
    }

    /// Names the row types that have code, and returns the OIDs of their relations.
    fn put_row_types(&mut self, with_code: &BTreeSet<Oid>) -> BTreeSet<Oid> {
        let mut found = BTreeSet::new();
        for (oid, row) in &self.relation_rows {
            if with_code.contains(&row.row_type)
                && let Some(name) = self.name(row.schema, &row.name)
            {
                found.insert(*oid);
                self.image.put_name(Class::Type, &name, row.row_type);
                if let Some(relation) = self.relations.get_mut(oid) {
                    relation.row_type = Some(row.row_type);
                }
            }
        }
        found
    }
}

fn attach(relation: &mut Relation, kind: Attachment, events: Events, body: &Body) {
    match kind {
        Attachment::ForeignKey => return attach_foreign_key(relation, events, body),
        Attachment::Policy if !relation.has_row_security => return,
        // The query of a materialized view runs only for REFRESH.
        Attachment::Trigger if events == Events::NONE && relation.kind != RelationKind::View => return,
        Attachment::InsteadTrigger => relation.replaced |= events,
        Attachment::Policy if events == Events::UPDATE => relation.on_lock.merge(body),
        Attachment::Trigger | Attachment::Policy | Attachment::Expression => {}
    }
    if events == Events::NONE {
        return relation.on_read.merge(body);
    }
    if *body != Body::default() {
        relation.on_write.entry(events).or_default().merge(body);
    }
}

/// A DELETE or a TRUNCATE in the referring table follows from the same kind of write. An UPDATE follows from `updating`.
fn attach_foreign_key(relation: &mut Relation, updating: Events, body: &Body) {
    for object in &body.objects {
        if let (Access::Write(action), _) = *object {
            let events = if action == Events::UPDATE { updating } else { action };
            relation.on_write.entry(events).or_default().objects.insert(*object);
        }
    }
}

/// Returns the edges in both directions.
pub(super) fn undirected(edges: &Graph) -> Graph {
    let mut graph = reversed(edges.iter());
    for (from, targets) in edges {
        graph.entry(*from).or_default().extend(targets);
    }
    graph
}

fn reversed<'a>(edges: impl Iterator<Item = (&'a Oid, &'a Vec<Oid>)>) -> Graph {
    let mut graph = Graph::new();
    for (from, targets) in edges {
        targets.iter().for_each(|to| graph.entry(*to).or_default().push(*from));
    }
    graph
}

/// Returns the starts, and all objects to which edges lead from there.
pub(super) fn reachable(graph: &Graph, starts: impl IntoIterator<Item = Oid>) -> BTreeSet<Oid> {
    let mut found = BTreeSet::new();
    let mut todo = Vec::from_iter(starts);
    while let Some(oid) = todo.pop() {
        if found.insert(oid) {
            todo.extend(graph.get(&oid).into_iter().flatten());
        }
    }
    found
}
