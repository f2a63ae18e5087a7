//! Replaces the placeholders in the command lines of failover scripts.
//!
//! Compatible with pgpool-II 4.3. Newer versions insert a space before numbers, which breaks `d=%d` and
//! `"%d"`. A missing value becomes `""`, so that the following arguments keep their positions; so does an
//! unset data directory.

use std::fmt::Write;

use crate::failover::nodes::Node;
use base::types::NodeId;

/// Replacement for a missing value.
const NOTHING: &str = "\"\"";

/// Nodes that the placeholders refer to.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlaceholderNodes<'a> {
    /// The node that failed, was attached, or must follow the new primary.
    pub(super) node: &'a Node,
    /// The new main node: the usable node with the lowest ID, the node to promote, or the new primary.
    pub(super) new_main: Option<&'a Node>,
    /// The main node before the change.
    pub(super) old_main: Option<NodeId>,
    /// The primary before the change.
    pub(super) old_primary: Option<&'a Node>,
}

/// Replaces all placeholders. `%` followed by an unknown letter is removed.
pub(super) fn expand(template: &str, nodes: &PlaceholderNodes<'_>) -> String {
    let mut line = String::with_capacity(template.len() + 64);
    let mut letters = template.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '%' => put(&mut line, letters.next(), nodes),
            other => line.push(other),
        }
    }
    line
}

fn put(line: &mut String, letter: Option<char>, nodes: &PlaceholderNodes<'_>) {
    let node = Some(nodes.node);
    let id = |node: Option<&Node>| node.map(|node| node.id);
    match letter {
        Some('d') => put_id(line, id(node)),
        Some('h') => put_text(line, node.map(|node| node.host.as_str())),
        Some('p') => put_port(line, node),
        Some('D') => put_text(line, node.map(|node| node.data_directory.as_str())),
        Some('m') => put_id(line, id(nodes.new_main)),
        Some('H') => put_text(line, nodes.new_main.map(|node| node.host.as_str())),
        Some('M') => put_id(line, nodes.old_main),
        Some('P') => put_id(line, id(nodes.old_primary)),
        Some('r') => put_port(line, nodes.new_main),
        Some('R') => put_text(line, nodes.new_main.map(|node| node.data_directory.as_str())),
        Some('N') => put_text(line, nodes.old_primary.map(|node| node.host.as_str())),
        Some('S') => put_port(line, nodes.old_primary),
        Some('%') => line.push('%'),
        _ => {}
    }
}

/// Appends a node ID, or -1 for a missing node, which existing scripts compare with.
fn put_id(line: &mut String, id: Option<NodeId>) {
    match id {
        // Writing to a string cannot fail.
        Some(id) => {
            let _ = write!(line, "{id}");
        }
        None => line.push_str("-1"),
    }
}

fn put_text(line: &mut String, text: Option<&str>) {
    line.push_str(text.filter(|text| !text.is_empty()).unwrap_or(NOTHING));
}

fn put_port(line: &mut String, node: Option<&Node>) {
    match node {
        Some(node) => {
            let _ = write!(line, "{}", node.port);
        }
        None => line.push_str(NOTHING),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "%d %h %p %D %m %H %M %P %r %R %N %S";

    fn node(id: NodeId) -> Node {
        Node {
            data_directory: format!("/data/{id}"),
            ..Node::named(id, &format!("host{id}"), 5432 + u16::try_from(id).unwrap())
        }
    }

    #[test]
    fn placeholders_are_replaced() {
        let failed = node(0);
        let main = node(1);
        let told = PlaceholderNodes {
            node: &failed,
            new_main: Some(&main),
            old_main: Some(0),
            old_primary: Some(&failed),
        };
        assert_eq!(expand(ALL, &told), "0 host0 5432 /data/0 1 host1 0 0 5433 /data/1 host0 5432");
    }

    #[test]
    fn missing_values_keep_their_positions() {
        let failed = Node { data_directory: String::new(), ..node(2) };
        let told = PlaceholderNodes { node: &failed, new_main: None, old_main: None, old_primary: None };
        assert_eq!(expand(ALL, &told), r#"2 host2 5434 "" -1 "" -1 -1 "" "" "" """#);
    }

    #[test]
    fn unknown_placeholders_are_removed() {
        let node = node(1);
        let told = PlaceholderNodes { node: &node, new_main: None, old_main: None, old_primary: None };
        for (template, line) in [
            ("fo.sh [%] [%%] [%q] [%d] %5 \"%h\" %", "fo.sh [ [%] [] [1]  \"host1\" "),
            ("", ""),
            ("echo ä %ä|", "echo ä |"),
        ] {
            assert_eq!(expand(template, &told), line);
        }
    }
}
