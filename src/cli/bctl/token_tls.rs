//! Connector of ureq for HTTP within the TLS of [`server_token`]. ureq's connector interface is unstable.

use std::fmt;
use std::io::{Read, Write};

use openssl::ssl::SslStream;
use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, TcpConnector, Transport,
    TransportAdapter,
};
use ureq::{Agent, Error};

use base::tls::server_token;

const NO_PROOF: &str = "the other side has not proved the token of this server (after a new rest_api_server_token, repeat \
    rejoin --install)";

/// Returns an agent that sends requests only to a server that has proved this token.
pub(super) fn agent(config: Config, token: &str) -> Agent {
    let connector = ().chain(TcpConnector::default()).chain(TokenConnector(token.to_owned()));
    Agent::with_parts(config, connector, DefaultResolver::default())
}

struct TokenConnector(String);

impl fmt::Debug for TokenConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenConnector")
    }
}

impl<In: Transport> Connector<In> for TokenConnector {
    type Out = TokenTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        tcp: Option<In>,
    ) -> Result<Option<TokenTransport>, Error> {
        let tcp = tcp.ok_or(Error::ConnectionFailed)?;
        let mut socket = TransportAdapter::new(tcp.boxed(), details.current_time.clone());
        socket.set_timeout(details.timeout);
        socket.write_all(&[server_token::FIRST_BYTE])?;
        let mut stream = server_token::connect(&self.0)
            .and_then(|ssl| SslStream::new(ssl, socket))
            .map_err(|error| Error::Io(error.into()))?;
        stream.connect().map_err(|error| error.into_io_error().map_or(Error::Tls(NO_PROOF), Error::from))?;
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(TokenTransport { stream, buffers }))
    }
}

struct TokenTransport {
    stream: SslStream<TransportAdapter>,
    buffers: LazyBuffers,
}

impl fmt::Debug for TokenTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenTransport")
    }
}

impl Transport for TokenTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.get_mut().set_timeout(timeout);
        Ok(self.stream.write_all(self.buffers.output().get(..amount).unwrap_or_default())?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.get_mut().set_timeout(timeout);
        let amount = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.get_mut().get_mut().is_open()
    }
}
