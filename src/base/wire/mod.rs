//! The PostgreSQL protocol, versions 3.0 and 3.2, without I/O: bytes in, borrowed parts out.
//! Parsers take the body of a message (without type byte and length) and never panic; builders append a
//! whole frame to a buffer. Must not depend on sockets, sessions or configuration.

use thiserror::Error;

pub mod backend;
pub mod bound_values;
pub mod encoding;
pub mod error_origin;
pub mod frame;
pub mod frontend;
mod read;
mod response_reader;
pub mod single_execution;
pub mod sqlstate;
pub mod startup;
pub mod write;

pub use response_reader::{Piece, ResponseReader};

/// Protocol version 3.0, which every client and server speaks.
pub const PROTOCOL_3_0: u32 = 0x0003_0000;
/// Request code of SSLRequest, in place of the protocol version.
pub const SSL_REQUEST: u32 = 80_877_103;
/// Request code of GSSENCRequest, in place of the protocol version.
pub const GSSENC_REQUEST: u32 = 80_877_104;
/// Request code of CancelRequest, in place of the protocol version.
pub const CANCEL_REQUEST: u32 = 80_877_102;

/// Error in the body of a message; `message` is its name in the PostgreSQL documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ParseError {
    #[error("malformed {message} message: insufficient data left")]
    Short { message: &'static str },
    #[error("malformed {message} message: a string has no end")]
    Unterminated { message: &'static str },
    #[error("malformed {message} message: data after its end")]
    Trailing { message: &'static str },
    #[error("malformed {message} message: {problem}")]
    Invalid { message: &'static str, problem: &'static str },
}

impl ParseError {
    /// Returns the name of the malformed message.
    pub fn message(&self) -> &'static str {
        match self {
            Self::Short { message }
            | Self::Unterminated { message }
            | Self::Trailing { message }
            | Self::Invalid { message, .. } => message,
        }
    }
}
