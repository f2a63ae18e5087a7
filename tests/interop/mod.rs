//! Tests of `make test-interop`: other programs, and other versions of PostgreSQL.

mod alerts;
mod auth_matrix;
mod chart;
mod dashboard;
mod driver_table;
mod etcd_access;
mod etcd_election;
mod hba_files;
mod init_script;
mod kerberos;
pub(crate) mod leases;
mod member_channel;
mod member_writes;
mod memcached;
mod migration;
mod migration_from_tools;
mod mqtt;
mod newer_syntax;
mod oauth;
mod pcp;
mod random_sequences;
mod rollout;
mod sample_file;
mod shared_addresses;
mod urls;
mod versions;
mod wal_positions;
