//! Takes the place of `ffi::gss` without the feature `gss`: no login can start.

use std::path::Path;
use std::time::Duration;

const ERROR: &str = "this program was built without Kerberos";

pub(super) enum Acceptor {}
pub(super) enum Ticket {}
pub(super) type Initiator = ();

pub(super) fn find_clock_offset(_: &Path) -> Result<i32, String> {
    Err(ERROR.to_owned())
}

impl Acceptor {
    pub(super) fn new(_: &Path, _: &Path) -> Result<Acceptor, String> {
        Err(ERROR.to_owned())
    }

    pub(super) fn step(&mut self, _: &[u8]) -> Result<(Vec<u8>, Option<String>), String> {
        match *self {}
    }
}

impl Ticket {
    pub(super) fn fetch(_: &Path, _: &str) -> Result<(Ticket, Duration), String> {
        Err(ERROR.to_owned())
    }

    pub(super) fn start(&self) -> Result<(Initiator, Vec<u8>), String> {
        match *self {}
    }

    pub(super) fn finish(&self, _: &mut Initiator, _: &[u8]) -> Result<(), String> {
        match *self {}
    }
}
