//! Compares the nodes' results of the same statements and finds the nodes that deviate. Pure.

use base::types::NodeId;
use base::wire::sqlstate;

/// Response of a node to the last messages, without the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeResponse {
    /// First ErrorResponse as a whole frame, and its SQLSTATE.
    pub(super) error: Option<(Vec<u8>, Vec<u8>)>,
    /// Tags of the CommandComplete messages, with their row counts.
    pub(super) tags: Vec<Vec<u8>>,
    /// Results of internal queries: the first column of each row.
    pub(super) values: Vec<Option<String>>,
}

/// Difference between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    /// Nodes that deviate from the majority or, without a majority, from the main node.
    pub(super) deviating_nodes: Vec<NodeId>,
    /// The results differ only in the numbers of affected rows.
    pub(super) only_row_counts: bool,
    /// Transient error of a node, which says nothing about its data: the same statement may succeed later.
    pub(super) transient_error: Option<Vec<u8>>,
}

impl NodeResponse {
    fn sqlstate(&self) -> &[u8] {
        self.error.as_ref().map_or(b"", |(_, code)| code)
    }

    /// Returns the parts that must be equal. The row count of a read may depend on the node
    /// (`pg_stat_activity`).
    fn comparable_parts(&self, with_rows: bool) -> (&[u8], Vec<&[u8]>) {
        let compared_length = |tag: &'_ Vec<u8>| -> usize {
            let word = tag.iter().position(|byte| *byte == b' ').unwrap_or(tag.len());
            let reads = matches!(tag.get(..word), Some(b"SELECT" | b"FETCH" | b"MOVE"));
            if with_rows && !reads { tag.len() } else { word }
        };
        (
            self.sqlstate(),
            self.tags.iter().map(|tag| tag.get(..compared_length(tag)).unwrap_or(tag)).collect(),
        )
    }
}

/// Returns the difference between the nodes, if any. The main node comes first.
pub(super) fn find_difference(answers: &[(NodeId, NodeResponse)]) -> Option<Difference> {
    let (_, main) = answers.first()?;
    let is_equal =
        |one: &NodeResponse, other: &NodeResponse| one.comparable_parts(true) == other.comparable_parts(true);
    if answers.iter().all(|(_, answer)| is_equal(answer, main)) {
        return None;
    }
    let count_equal =
        |answer: &NodeResponse| answers.iter().filter(|(_, other)| is_equal(other, answer)).count();
    let largest_count = answers.iter().map(|(_, answer)| count_equal(answer)).max().unwrap_or(0);
    let (_, majority_response) = answers.iter().find(|(_, answer)| count_equal(answer) == largest_count)?;
    let transient = answers.iter().find(|(_, answer)| is_transient(answer.sqlstate()));
    Some(Difference {
        deviating_nodes: answers
            .iter()
            .filter(|(_, answer)| !is_equal(answer, majority_response))
            .map(|(node, _)| *node)
            .collect(),
        only_row_counts: answers
            .iter()
            .all(|(_, answer)| answer.comparable_parts(false) == main.comparable_parts(false)),
        transient_error: transient
            .and_then(|(_, answer)| answer.error.as_ref())
            .map(|(frame, _)| frame.clone()),
    })
}

/// True for errors caused by concurrent activity on a node: conflicts, locks, cancellation, lack of
/// resources.
fn is_transient(code: &[u8]) -> bool {
    [
        sqlstate::class::TRANSACTION_ROLLBACK,
        sqlstate::class::INSUFFICIENT_RESOURCES,
        sqlstate::LOCK_NOT_AVAILABLE,
        sqlstate::QUERY_CANCELED,
    ]
    .iter()
    .any(|start| code.starts_with(start.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(text: &str) -> NodeResponse {
        match text.strip_prefix('!') {
            Some(code) => {
                NodeResponse { error: Some((b"E".to_vec(), code.into())), ..NodeResponse::default() }
            }
            None => {
                NodeResponse { tags: text.split(';').map(Vec::from).collect(), ..NodeResponse::default() }
            }
        }
    }

    #[test]
    fn minority_deviates_and_main_node_decides_a_tie() {
        for (answers, alone, only_rows, passing) in [
            (["UPDATE 1", "UPDATE 1", "UPDATE 2"], vec![2], true, false),
            (["UPDATE 1", "UPDATE 2", "UPDATE 2"], vec![0], true, false),
            (["UPDATE 1", "UPDATE 2", "UPDATE 3"], vec![1, 2], true, false),
            (["UPDATE 1", "!23505", "UPDATE 1"], vec![1], false, false),
            (["UPDATE 1", "!40P01", "UPDATE 1"], vec![1], false, true),
            (["UPDATE 1", "DELETE 1", "UPDATE 1"], vec![1], false, false),
            (["INSERT 0 1;INSERT 0 1", "INSERT 0 1", "INSERT 0 1"], vec![0], false, false),
        ] {
            let answers: Vec<_> = answers.iter().map(|text| answer(text)).enumerate().collect();
            let found = find_difference(&answers).unwrap();
            assert_eq!((found.deviating_nodes, found.only_row_counts), (alone, only_rows), "{answers:?}");
            assert_eq!(found.transient_error.is_some(), passing, "{answers:?}");
        }
    }

    #[test]
    fn reads_may_return_different_row_counts() {
        for same in
            [["SELECT 3", "SELECT 4"], ["INSERT 0 1;SELECT 1", "INSERT 0 1;SELECT 0"], ["BEGIN", "BEGIN"]]
        {
            let answers: Vec<_> = same.iter().map(|text| answer(text)).enumerate().collect();
            assert_eq!(find_difference(&answers), None, "{same:?}");
        }
    }
}
