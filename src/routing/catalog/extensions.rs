//! The extensions with known effects on a session.
//!
//! An extension with only SQL and PL/pgSQL functions needs no entry, because pgbalancer reads their source.

use super::known_functions::{STATELESS_LIBRARIES, is_in};

/// Extensions that use one of the known libraries under another name.
const WITH_KNOWN_LIBRARY: &str = "intarray uuid-ossp xml2";

/// Extensions that keep state in the server process. `known_functions` lists their functions; pgtt has tables instead.
const WITH_KNOWN_STATE: &str = "http hypopg pg_background pg_variables pgtt set_user";

/// Extensions for which the general rules are enough.
const WITHOUT_OWN_RULES: &str =
    "age pg_hint_plan pg_ivm pg_partman pgaudit pgmq pgpool_adm pgpool_recovery plpgsql";

/// True if pgbalancer knows which session state the extension with this name keeps.
pub fn is_known(extension: &str) -> bool {
    [STATELESS_LIBRARIES, WITH_KNOWN_LIBRARY, WITH_KNOWN_STATE, WITHOUT_OWN_RULES]
        .iter()
        .any(|list| is_in(list, extension))
}
