//! File in which tests declare nodes dead (`health_check_test`): `NODE<tab>down` per line.
//! After the failover the line becomes `NODE<tab>already_down`, so that the node is detached only once. No
//! file I/O here.

use std::borrow::Cow;

use base::types::NodeId;

const OPEN: &str = "down";
const DONE: &str = "already_down";

/// True if the file declares this node dead.
pub fn is_declared_down(text: &str, node: NodeId) -> bool {
    text.lines().any(|line| is_request(line, node))
}

/// Returns the file contents with the request for this node marked as done.
pub fn mark_done(text: &str, node: NodeId) -> String {
    text.split_inclusive('\n').map(|line| after(line, node)).collect()
}

fn after(line: &str, node: NodeId) -> Cow<'_, str> {
    if is_request(line, node) { Cow::Owned(format!("{node}\t{DONE}\n")) } else { Cow::Borrowed(line) }
}

fn is_request(line: &str, node: NodeId) -> bool {
    let mut words = line.split_whitespace();
    words.next().and_then(|id| id.parse().ok()) == Some(node) && words.next() == Some(OPEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn down_requests_are_found_and_marked_done() {
        let cases = [
            ("1\tdown\n", true, "1\talready_down\n"),
            ("0\tdown\n1\tdown\n", true, "0\tdown\n1\talready_down\n"),
            ("1 down", true, "1\talready_down\n"),
            ("1\tdown\r\n2\tdown\n", true, "1\talready_down\n2\tdown\n"),
            ("1\talready_down\n", false, "1\talready_down\n"),
            ("1\tdownwards\n11\tdown\nx\tdown\n\n1\n", false, "1\tdownwards\n11\tdown\nx\tdown\n\n1\n"),
            ("", false, ""),
        ];
        for (text, declared, after) in cases {
            assert_eq!(
                (is_declared_down(text, 1), mark_done(text, 1).as_str()),
                (declared, after),
                "{text:?}"
            );
            assert!(!is_declared_down(&mark_done(text, 1), 1), "{text:?}");
        }
    }
}
