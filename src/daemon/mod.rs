//! What runs beside the workers.

pub mod catalog;
pub mod certificate_watch;
pub mod checks;
pub mod cluster_move;
pub mod discovery;
pub mod doctor;
pub mod incident_watch;
pub mod logger;
pub mod members;
pub mod mqtt;
pub mod pcp;
pub mod rest;
mod service;
pub mod supervisor;
