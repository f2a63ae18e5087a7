//! PCP, the protocol of pgpool-II's `pcp_*` tools (`pcp.c` and `pcp_worker.c` there).
//!
//! Only `server` does I/O. Elsewhere bytes go in, packets and requested actions come out. A packet is a type byte, a length that counts
//! itself, and a body of NUL-terminated strings. The protocol has no version number: `pcp_node_info_format`
//! selects the format where versions differ. Reports and commands are in `admin`.

mod error;
mod packet;
mod protocol;
mod report;
mod request;
pub mod server;

pub use error::{PcpError, put_notice, put_warning};
pub use protocol::{NextStep, PcpConnection};
pub use report::{RequestKind, classify, put_command_complete, report};
pub use request::Request;
