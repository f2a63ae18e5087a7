//! Tests of `make test-long`, which take too long for each change.

mod applications;
mod fault_sequences;
mod leases;
mod noisy_client;
mod rest_schema;
mod statement_flood;
