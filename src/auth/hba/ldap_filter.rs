//! LDAP search filters, as PostgreSQL and pgpool-II accept them.
//!
//! Both use libldap, which allows more than RFC 4515: blanks between the parts of a filter, the escapes of LDAP version 2 such
//! as `\(`, and `:DN:` in upper case. Our LDAP client follows the RFC strictly, so a filter is rewritten when its rule is loaded.

/// Returns the filter in the form of RFC 4515. It may contain `$username`.
///
/// # Errors
/// The filter is invalid, so that its rule would refuse every login.
pub(super) fn normalize(filter: &str) -> Result<String, String> {
    let mut normal = String::new();
    let mut letters = filter.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '(' | ')' | '&' | '|' | '!' => normal.push(letter),
            ' ' | '\t' | '\n' => {}
            _ => {
                normal.push(letter);
                copy_comparison(&mut letters, &mut normal);
            }
        }
    }
    #[cfg(feature = "ldap")]
    if ldap3::parse_filter(normal.replace("$username", "user")).is_err() {
        return Err(format!("invalid LDAP search filter \"{filter}\""));
    }
    Ok(normal)
}

/// Copies the rest of a comparison such as `cn=Ann Lee`, and its closing parenthesis. Its blanks are significant.
fn copy_comparison(letters: &mut std::str::Chars<'_>, normal: &mut String) {
    let Some((attribute, value)) = letters.as_str().split_once('=') else { return };
    *letters = value.chars();
    let parts = attribute.split(':').enumerate();
    let parts =
        parts.map(|(place, part)| if place > 0 && part.eq_ignore_ascii_case("dn") { "dn" } else { part });
    normal.push_str(&parts.collect::<Vec<_>>().join(":"));
    normal.push('=');
    while let Some(letter) = letters.next() {
        normal.push(letter);
        match letter {
            ')' => return,
            '\\' => match letters.next() {
                Some('(') => normal.push_str("28"),
                Some(')') => normal.push_str("29"),
                Some('*') => normal.push_str("2a"),
                Some('\\') => normal.push_str("5c"),
                other => normal.extend(other),
            },
            _ => {}
        }
    }
}

/// libldap 2.5 gives the same verdicts.
#[cfg(all(test, feature = "ldap"))]
mod tests {
    use super::normalize;

    #[test]
    fn forms_of_libldap_are_rewritten() {
        for (filter, expected) in [
            ("( & (uid=$username)\t(! (sn=Test)) )", "(&(uid=$username)(!(sn=Test)))"),
            ("( cn= Ann & Lee )", "(cn= Ann & Lee )"),
            (r"(|(cn=\(a\)\*\\) (cn=\2a*))", r"(|(cn=\28a\29\2a\5c)(cn=\2a*))"),
            ("(ou:DN:=a:DN:=b)", "(ou:dn:=a:DN:=b)"),
            ("uid=$username", "uid=$username"),
        ] {
            assert_eq!(normalize(filter).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn invalid_filters_are_refused() {
        for filter in
            ["", "uid", "(uid)", "(&(a=b)", "(a =b)", "(a=b)(c=d)", "(a=b(c))", r"(a=b\,c)", "(&(a=b) x)"]
        {
            assert!(normalize(filter).is_err(), "{filter}");
        }
    }
}
