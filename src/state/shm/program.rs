//! Facts about the whole program: its start, its configuration files, and the generation of the cluster state.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::encoding::row;
use super::region::{Row, Word, region};
use base::sys::{clock, random};

region! {
    /// Tells the workers that they must read the state of the cluster again.
    pub struct Generation(_) {
        number: &'static Word,
    }
}

impl Generation {
    /// Number that increases with each change of status, role or replication delay that affects routing.
    #[inline]
    pub fn get(&self) -> u64 {
        self.number.get()
    }

    /// Makes all processes read the cluster state again, and retry the sessions that wait for it.
    pub fn increment(&self) {
        self.number.increment();
    }
}

row! {
    /// State of the configuration files.
    pub struct ConfigFilesRow {
        /// The last reload has rejected a file.
        pub is_rejected: bool,
        /// Time at which all files were last accepted (Unix seconds).
        pub accepted_at: u64,
        /// Parameters with changes that need a restart.
        pub pending_restart: u64,
        /// End of the certificate in `ssl_cert` (Unix seconds); `None` if it is not used.
        pub certificate_end: Option<u64>,
        /// Version of the TLS files that the supervisor has read last. Children with another one read them, too.
        pub tls_stamp: u64,
        /// One of these files is invalid.
        pub is_tls_rejected: bool,
    }
}

region! {
    /// Start of the program and state of its files. Written by the supervisor.
    pub struct Program(_) {
        started_at: &'static Word,
        started_micros: &'static Word,
        /// Key of `keyed_hash`.
        secret: &'static Word,
        config_files: &'static Row<ConfigFilesRow>,
        reloads: &'static Word,
    }
}

impl Program {
    /// Records the start, and draws the secret.
    pub(super) fn init(&self) {
        self.started_at.set(clock::unix_seconds());
        self.started_micros.set(clock::monotonic_micros());
        let mut secret = [0; 8];
        random::fill(&mut secret);
        self.secret.set(u64::from_ne_bytes(secret));
    }

    /// Start time of the program (Unix seconds).
    pub fn started_at(&self) -> u64 {
        self.started_at.get()
    }

    /// Start time of the program (CLOCK_MONOTONIC in microseconds).
    pub fn started_micros(&self) -> u64 {
        self.started_micros.get()
    }

    /// Returns the state of the configuration files.
    pub fn config_files(&self) -> ConfigFilesRow {
        self.config_files.get()
    }

    /// Stores the state of the configuration files. Only for the supervisor.
    pub fn set_config_files(&self, row: &ConfigFilesRow) {
        self.config_files.set(row);
    }

    /// Number of times that the supervisor has told its children to reload.
    pub fn reloads(&self) -> u64 {
        self.reloads.get()
    }

    /// Counts a reload. Only for the supervisor, which must then send SIGHUP to its children.
    pub fn count_reload(&self) {
        self.reloads.increment();
    }

    /// Returns a hash that is the same in all processes, and that no client can predict.
    pub(super) fn keyed_hash(&self, value: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.secret.get(), value).hash(&mut hasher);
        hasher.finish()
    }
}
