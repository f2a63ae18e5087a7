//! Builds the queries with which the main node evaluates the values of a request. Pure.
//!
//! A bulk insert needs the same few expressions thousands of times. Each distinct expression gets one query, which returns a
//! row for each use, so neither a query nor a row grows with the request.

use std::collections::BTreeMap;

/// The expressions that a request needs.
#[derive(Default)]
pub(super) struct ValueQueries {
    /// Each expression with the numbers of the values that it supplies.
    uses: BTreeMap<String, Vec<usize>>,
    count: usize,
}

impl ValueQueries {
    /// Collects the expression of each value.
    pub(super) fn new(expressions: impl Iterator<Item = String>) -> ValueQueries {
        let mut queries = ValueQueries::default();
        for expression in expressions {
            queries.uses.entry(expression).or_default().push(queries.count);
            queries.count += 1;
        }
        queries
    }

    pub(super) fn statements(&self) -> Vec<String> {
        let statement = |(expression, uses): (&String, &Vec<usize>)| {
            format!("SELECT {expression} FROM pg_catalog.generate_series(1, {})", uses.len())
        };
        self.uses.iter().map(statement).collect()
    }

    /// Puts the rows of all statements into the order of the values. Returns none if a statement has failed.
    pub(super) fn values<'a>(&self, rows: &'a [Option<String>]) -> Vec<Option<&'a str>> {
        if rows.len() != self.count {
            return Vec::new();
        }
        let mut values = vec![None; self.count];
        for (number, row) in self.uses.values().flatten().zip(rows) {
            values[*number] = row.as_deref();
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_expression_has_one_query_and_each_use_its_own_row() {
        let queries = ValueQueries::new(["b()", "a()"].repeat(5000).into_iter().map(str::to_owned));
        assert_eq!(
            queries.statements(),
            ["a()", "b()"].map(|call| format!("SELECT {call} FROM pg_catalog.generate_series(1, 5000)"))
        );
        let rows: Vec<_> = (0..10_000).map(|row| Some(row.to_string())).collect();
        assert_eq!(queries.values(&rows)[..4], ["5000", "0", "5001", "1"].map(Some));
        assert!(queries.values(&rows[1..]).is_empty());
    }
}
