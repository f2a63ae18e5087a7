//! Tests of `make test-long`, which take too long for each change.

mod rest_schema;
