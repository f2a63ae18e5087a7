//! Management interfaces: PCP, REST and MQTT. They only translate; reports and commands are in `admin`.

pub mod json;
mod login_throttle;
pub mod mqtt;
pub mod pcp;
pub mod rest;

pub use login_throttle::LoginThrottle;
