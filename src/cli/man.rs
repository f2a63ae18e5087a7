//! Generates the manual page from the help text, so that both always agree.

use std::fmt::Write;

use super::usage;

/// First line of each page.
pub(super) const HEAD: &str = ".\\\" Rendered from the help text by a test: UPDATE_MAN=1 rewrites it.\n";

/// Sections that are not in the help text.
const MORE: &str = ".SH SIGNALS
.TP
.B TERM
Smart shutdown.
.TP
.B INT
Fast shutdown.
.TP
.B QUIT
Immediate shutdown.
.TP
.B HUP
Reload the configuration.
.TP
.B USR2
As
.BR \\-\\-upgrade .
.SH ENVIRONMENT
.TP
.BR NOTIFY_SOCKET \", \" WATCHDOG_USEC
Socket and watchdog timeout of the service manager; see
.BR sd_notify (3).
.TP
.B PGPOOLKEYFILE
File with the key of the encrypted passwords, without
.BR \\-k .
.TP
.B PGBALANCER_DUMPABLE
If set, debuggers and core dumps can access the memory of the program, which contains passwords.
.SH SEE ALSO
Parameters are described in
.I doc/ref/configuration.md
and in the comments of
.IR pgbalancer.conf.sample .
";

/// Returns the page in troff format.
fn page() -> String {
    let text = usage::text();
    let mut lines = text.lines().peekable();
    let version = lines.next().unwrap_or_default().trim_end_matches(',');
    let about = lines.next().unwrap_or_default().trim();
    let mut out = HEAD.to_owned();
    let _ = writeln!(
        out,
        ".TH PGBALANCER 8 \"\" \"{version}\" \"\"\n.SH NAME\npgbalancer \\- {}",
        escaped(about)
    );
    while let Some(line) = lines.next() {
        if line.is_empty() {
            continue;
        }
        if let Some(title) = line.strip_suffix(':')
            && !line.starts_with(' ')
        {
            let in_synopsis = title == "Usage";
            let title = if in_synopsis { "SYNOPSIS" } else { title.trim_end_matches(" are") };
            let _ = writeln!(out, ".SH {}", escaped(&title.to_uppercase()));
            if in_synopsis {
                out.push_str(".nf\n");
                while let Some(line) = lines.next_if(|line| !line.is_empty()) {
                    let _ = writeln!(out, "{}", escaped(line.trim()));
                }
                out.push_str(".fi\n");
            }
            continue;
        }
        // A term, at least two blanks, and its meaning; an indented line continues the previous one.
        match line.trim().split_once("  ") {
            Some((term, meaning)) => {
                let _ = writeln!(out, ".TP\n.B {}\n{}", escaped(term), escaped(meaning.trim()));
            }
            None => {
                let _ = writeln!(out, "{}", escaped(line.trim()));
            }
        }
    }
    out + MORE
}

/// Converts the help of a tool, from its usage line on.
pub(super) fn options<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut out = String::new();
    for line in lines.map(str::trim).filter(|line| !line.is_empty()) {
        let _ = match (line.strip_suffix(':'), line.split_once("  ")) {
            (Some("Usage"), _) => writeln!(out, ".SH SYNOPSIS"),
            (Some(title), _) => writeln!(out, ".SH {}", escaped(&title.to_uppercase())),
            // A term, at least two blanks, and its meaning, which may continue or start on the next line.
            (None, Some((term, meaning))) => {
                writeln!(out, ".TP\n.B {}\n{}", escaped(term), escaped(meaning.trim()))
            }
            (None, None) if line.starts_with('-') => writeln!(out, ".TP\n.B {}", escaped(line)),
            (None, None) => writeln!(out, "{}", escaped(line)),
        };
    }
    out
}

/// Escapes dashes as minus signs, and dots and quotes at the start of a line (troff requests).
pub(super) fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

#[test]
fn manual_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../doc/man/pgbalancer.8");
    if std::env::var_os("UPDATE_MAN").is_some() {
        std::fs::write(path, page()).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(written == page(), "{path} is outdated; UPDATE_MAN=1 rewrites it");
}

#[test]
fn troff_special_characters_are_escaped() {
    assert_eq!(escaped("-m, --mode"), "\\-m, \\-\\-mode");
    assert_eq!(escaped(".x\\y"), "\\&.x\\ey");
}
