//! What all processes know.

#[forbid(unsafe_code)]
pub mod config;
#[forbid(unsafe_code)]
pub mod position;
pub mod shm;
#[forbid(unsafe_code)]
pub mod view;
