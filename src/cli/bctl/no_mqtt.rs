//! Replacement for `mqtt.rs` in builds without the MQTT library.

use super::args::Broker;
use super::failure::Failure;
use super::output::Output;
use super::settings::Settings;

fn missing() -> Result<(), Failure> {
    Err(Failure::Local("this program was built without MQTT support".to_owned()))
}

pub(super) fn subscribe(_: &Settings, _: Output, _: &Broker, _: &str) -> Result<(), Failure> {
    missing()
}

pub(super) fn monitor(_: &Settings, _: Output, _: &Broker) -> Result<(), Failure> {
    missing()
}

pub(super) fn publish(_: &Settings, _: Output, _: &Broker, _: &str, _: &str, _: bool) -> Result<(), Failure> {
    missing()
}
