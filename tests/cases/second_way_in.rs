//! Lines of pool_hba.conf by which clients avoid single sign-on.

use auth::hba::{self, Method};

/// Returns the lines by which clients can avoid the first rule with an external method.
fn bypasses(text: &str) -> Vec<u32> {
    let hba = hba::parse(text, "hba", &mut |_| Ok("staff ann owner".to_owned())).unwrap();
    let strict =
        hba.rules().iter().find(|it| !matches!(it.method, Method::Md5 | Method::Trust | Method::Reject));
    hba.find_bypasses(strict.unwrap()).map(|rule| rule.line).collect()
}

#[test]
fn fallbacks_are_found_and_exceptions_are_not() {
    for (rules, lines) in [
        ("hostssl all all all gss; local all all md5; host all all all md5", &[2, 3][..]),
        ("local all all trust; hostnossl all all 0.0.0.0/0 md5; hostssl all all all gss", &[1, 2]),
        ("hostssl all all all gss; host shop app 10.0.0.0/8 md5", &[2]),
        ("hostnossl all all all gss; host all all all md5", &[2]),
        ("hostssl all a,b all cert; host all a all reject; host all all all md5", &[3]),
        ("hostssl all +staff all gss; host all app samenet md5", &[2]),
        ("hostssl all /^a all gss; host all bob all md5; host all ann all md5", &[3]),
        ("hostssl all all 10.0.0.0/8 gss; host all all 11.0.0.0/8 md5; host all all 10.1.0.0/16 md5", &[3]),
        ("hostssl all all all gss; host all all 0.0.0.0/0 reject; host all all all md5", &[3]),
        (
            "hostssl all all all gss; host all all 0.0.0.0/0 reject; host all all ::/0 reject; host all all all md5",
            &[],
        ),
        ("hostssl all +staff all gss; host all +staff all reject; host all all all md5", &[]),
        ("hostssl all ann all gss; hostssl all all all md5", &[]),
        ("host all all all gss; host all all all md5", &[]),
        ("host all app all md5; hostssl all all all gss; local all postgres trust", &[]),
        ("hostssl shop all all gss; host mail,replication all all md5", &[]),
    ] {
        assert_eq!(bypasses(&rules.replace(';', "\n")), lines, "{rules}");
    }
}

#[test]
fn examples_are_safe_above_the_password_lines_of_init() {
    let pages = [include_str!("../../doc/single-sign-on.md"), include_str!("../../doc/passwords.md")];
    let is_example = |block: &&str| {
        let has_method =
            ["oauth", "gss", "cert", "ldap", "pam"].iter().any(|it| block.contains(&format!(" all {it}")));
        block.starts_with("    host") && has_method
    };
    let examples: Vec<_> = pages.iter().flat_map(|page| page.split("\n\n")).filter(is_example).collect();
    assert_eq!(examples.len(), 5);
    for example in examples {
        assert_eq!(
            bypasses(&format!("{example}\nlocal all all md5\nhost all all all md5")),
            [0; 0],
            "{example}"
        );
    }
}
