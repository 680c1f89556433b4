//! Connects to RabbitMQ.

use lapin::{
    Connection, ConnectionProperties,
    tcp::{AsyncTcpStream, RustlsConnector},
    uri::{AMQPScheme, AMQPUri},
};
use verdict_connect::tls::Verify;

use super::RabbitMq;
use crate::{
    Error,
    endpoint::{CONNECT_TIMEOUT, Server, connect_to_first, parameters, split_urls},
};

const DRIVER_PARAMETERS: &[&str] = &["heartbeat", "frame_max", "channel_max", "connection_timeout", "auth_mechanism"];
const TLS_PARAMETERS: &[&str] = &["cacertfile", "certfile", "keyfile", "verify"];

impl RabbitMq {
    pub(super) fn servers(&self) -> Result<Vec<Server<AMQPUri>>, Error> {
        split_urls(&self.endpoint.urls.read()?).into_iter().map(|url| self.server(url)).collect()
    }

    fn server(&self, url: &str) -> Result<Server<AMQPUri>, Error> {
        let all = parameters(url, &[DRIVER_PARAMETERS, TLS_PARAMETERS].concat())?;
        let login: AMQPUri = url.parse().map_err(|error| format!("is no URL of RabbitMQ: {error}"))?;
        let mut tls = self.endpoint.tls_if(login.scheme == AMQPScheme::AMQPS, "amqps")?;
        for (name, value) in all.iter().filter(|(name, _)| TLS_PARAMETERS.contains(&name.as_str())) {
            let tls = tls.as_mut().ok_or_else(|| format!("the parameter {name:?} needs amqps://"))?;
            match (name.as_str(), value.as_str()) {
                _ if self.endpoint.tls.is_some() => {
                    return Err(format!("TLS is set both outside the URL and by its parameter {name:?}").into());
                }
                ("cacertfile", path) => tls.ca = Some(path.into()),
                ("certfile", path) => tls.certificate = Some(path.into()),
                ("keyfile", path) => tls.key = Some(path.into()),
                (_, "verify_peer") => tls.verify = Verify::Full,
                (_, "verify_none") => tls.verify = Verify::Nothing,
                _ => return Err("the parameter \"verify\" must be verify_peer or verify_none".into()),
            }
        }
        if tls.is_none() && url::Url::parse(url)?.password().is_some() {
            self.endpoint.check_plain_login(&login.authority.host, "amqps://")?;
        }
        let timeout = login.query.connection_timeout().unwrap_or(CONNECT_TIMEOUT);
        Ok(Server { host: login.authority.host.clone(), port: login.authority.port, tls, timeout, login })
    }

    /// Connects as the relay does, for example for a consumer.
    ///
    /// # Errors
    /// No server accepts the connection.
    pub async fn client(&self) -> Result<Connection, Error> {
        connect_to_first(self.servers()?, connect).await
    }
}

async fn connect(server: Server<AMQPUri>) -> Result<Connection, Error> {
    // The driver's own TLS would trust the system's CAs beside the given one.
    let tls = server.tls.map(|tls| tls.load()).transpose()?.map(RustlsConnector::from);
    let handle = tokio::runtime::Handle::current();
    let limit = server.timeout;
    let connecting = Connection::connector(
        server.login,
        lapin::runtime::default_runtime()?,
        async move |uri, runtime| {
            let open = async {
                let address = runtime.to_socket_addrs((uri.authority.host.clone(), uri.authority.port));
                let stream = AsyncTcpStream::connect(&runtime, address).await?;
                match &tls {
                    Some(tls) => stream.into_rustls(tls, &uri.authority.host).await,
                    None => Ok(stream),
                }
            };
            // This runs on a thread of the driver, which a silent server would keep for ever.
            tokio::select! {
                stream = open => Ok(stream?),
                _ = handle.spawn(async move { tokio::time::sleep(limit).await }) => {
                    Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into())
                }
            }
        },
        ConnectionProperties::default().with_connection_name("verdict relay".into()),
    );
    Ok(connecting.await?)
}
