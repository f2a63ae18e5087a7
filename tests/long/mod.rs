//! Tests of `make test-long`, which take too long for each change.

mod applications;
mod fault_sequences;
mod rest_schema;
