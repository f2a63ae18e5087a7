//! Tells through an open connection whether the postmaster still admits new ones.
//!
//! A smart shutdown leaves the open connections alone, and no view shows it. Only `postmaster.pid` does, which needs a superuser.

use std::sync::LazyLock;
use std::time::Duration;

use super::client::{Client, ClientError};
use base::sys::other_process::PROCESS_DIRECTORY;

/// False during a shutdown, and on Linux while the postmaster is suspended. Also the body of `pgbalancer.admits_logins()`.
pub(crate) static ADMITS_LOGINS_SQL: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT split_part(file, chr(10), 8) NOT LIKE 'stopping%' \
         AND coalesce(pg_read_file('{PROCESS_DIRECTORY}' || split_part(file, chr(10), 1) || '/stat', 0, 64, true), '') \
         NOT LIKE '%) T %' FROM pg_read_file('postmaster.pid') file"
    )
});

/// The function and its schema must belong to superusers. Another owner could run any code as the user of the check.
const ACCESS_SQL: &str = "SELECT current_setting('is_superuser') = 'on', \
    EXISTS (SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace \
        WHERE nspname = 'pgbalancer' AND proname = 'admits_logins' AND pronargs = 0 \
        AND ARRAY[proowner, nspowner] <@ ARRAY(SELECT oid FROM pg_roles WHERE rolsuper) \
        AND has_schema_privilege(n.oid, 'USAGE') AND has_function_privilege(p.oid, 'EXECUTE'))";

/// Returns the form of [`ADMITS_LOGINS_SQL`] that this login may run, if there is one.
///
/// # Errors
/// The query fails, or the time is over.
pub fn find_admission_query(
    client: &mut Client,
    limit: Duration,
) -> Result<Option<&'static str>, ClientError> {
    let allowed = client.rows(ACCESS_SQL, limit)?.into_iter().flatten();
    let mut forms =
        [ADMITS_LOGINS_SQL.as_str(), "SELECT pgbalancer.admits_logins()"].into_iter().zip(allowed);
    Ok(forms.find(|(_, is_allowed)| is_allowed.as_deref() == Some("t")).map(|(query, _)| query))
}
