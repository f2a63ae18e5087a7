//! Generates the manual pages of the tools from their help texts.

use std::fmt::Write;

use super::super::man::{HEAD, escaped, options};
use super::tool::{TOOLS, Tool};

/// Sections that are not in the help text.
const MORE: &str = ".SH PASSWORD
The tools prompt for the password if there is a terminal. Otherwise, after an empty input, and with
.BR \\-w ,
they read it from the file named by
.BR PCPPASSFILE ,
or from
.IR ~/.pcppass .
The lines of this file are
.IR host : port : user : password ,
where
.B *
matches anything. Other users must not have access to the file.
.SH EXIT STATUS
0, also if the server refuses the request after the login, as with pgpool\\-II; the error is on standard error. Not 0 if
the connection or the login fails.
.SH NOTES
All tools are links to one program,
.BR pcp ,
which behaves according to its name. They work with pgbalancer and with pgpool\\-II.
.SH SEE ALSO
.BR pgbalancer (8),
.BR bctl (1)
";

/// Returns the page in troff format.
fn page(tool: &Tool) -> String {
    let help = tool.help();
    let mut out = HEAD.to_owned();
    let name = tool.name;
    let _ = writeln!(out, ".TH {} 1 \"\" \"pgbalancer\" \"\"", name.to_uppercase());
    let mut lines = help.lines();
    let about = lines.next().and_then(|line| line.split_once(" - ")).map_or("", |(_, about)| about);
    let _ = writeln!(out, ".SH NAME\n{name} \\- {}", escaped(about));
    out + &options(lines) + MORE
}

#[test]
fn manual_pages_are_up_to_date() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../doc/man");
    for tool in TOOLS {
        let path = format!("{dir}/{}.1", tool.name);
        if std::env::var_os("UPDATE_MAN").is_some() {
            std::fs::write(&path, page(tool)).unwrap();
        }
        let written = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(written == page(tool), "{path} is outdated; UPDATE_MAN=1 rewrites it");
    }
    let pages = std::fs::read_dir(dir).unwrap().flatten();
    let ours = pages.filter(|page| page.file_name().to_string_lossy().starts_with("pcp_"));
    assert_eq!(ours.count(), TOOLS.len());
}
