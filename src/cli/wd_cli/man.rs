//! Generates the manual page from the help text.

use super::super::man::{HEAD, options};
use super::options::help;

/// Sections that are not in the help text.
const MORE: &str = ".SH DESCRIPTION
Shows the members of a watchdog cluster, or reports the result of an external health check of a member
.RB ( wd_lifecheck_method
is
.BR external ).
In pgbalancer, a member that was reported as dead only becomes active again after
.BR \\-\\-inform=ALIVE .
A member must match all search options. Exactly one member must match an inform command.
.PP
The socket of the watchdog is open to the user of the program and to root. With
.B \\-s
and
.B \\-p
no configuration file is needed.
.SH EXIT STATUS
0 on success, 1 for a wrong command line or if no single member matches, 255 if the watchdog cannot be reached or refuses.
.SH NOTES
The tool is a link to the program
.BR pcp ,
which behaves according to its name. It works with pgbalancer and with pgpool\\-II.
.SH SEE ALSO
.BR pgbalancer (8),
.BR pcp_watchdog_info (1),
.BR bctl (1)
";

fn page() -> String {
    let help = help();
    let usage = help.lines().skip_while(|line| *line != "Usage:");
    let name = ".TH WD_CLI 1 \"\" \"pgbalancer\" \"\"\n.SH NAME\nwd_cli \\- show watchdog members and report their health\n";
    format!("{HEAD}{name}{}{MORE}", options(usage))
}

#[test]
fn manual_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../doc/man/wd_cli.1");
    if std::env::var_os("UPDATE_MAN").is_some() {
        std::fs::write(path, page()).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(written == page(), "{path} is outdated; UPDATE_MAN=1 rewrites it");
}
