//! The settings of Kafka's client library.

use rdkafka::{ClientConfig, error::KafkaError};
use verdict_connect::tls::{Tls, Verify};

use super::{Kafka, producer::Producer};
use crate::{Error, endpoint::is_local};

/// The relay sets these itself.
const RESERVED: [&str; 3] = ["bootstrap.servers", "metadata.broker.list", "transactional.id"];
const PROTOCOL: &str = "security.protocol";
/// The library waits 30 seconds for a silent server and for a missing topic: as long as a whole batch may take.
const DEFAULTS: [(&str, &str); 2] =
    [("socket.connection.setup.timeout.ms", "5000"), ("topic.metadata.propagation.max.ms", "10000")];

impl Kafka {
    /// The settings with which the relay connects, for example for a consumer.
    ///
    /// # Errors
    /// A file is unreadable, or a setting is invalid.
    pub fn client_config(&self) -> Result<ClientConfig, Error> {
        let mut config = self.config.clone();
        if let Some(properties) = &self.properties {
            add_properties(&mut config, &properties.read()?)?;
        }
        if let Some(endpoint) = &self.endpoint {
            let servers = endpoint.urls.read()?;
            if servers.is_empty() || servers.contains(['@', '?', '#', '=']) {
                return Err("write Kafka's servers as HOST:PORT,…, and a login into the file of properties".into());
            }
            config.set("bootstrap.servers", servers);
            if let Some(tls) = &endpoint.tls {
                add_tls(&mut config, tls)?;
            }
            // The library would ignore them.
            for layer in ["sasl", "ssl"] {
                let is_set = config.config_map().keys().any(|name| name.starts_with(layer));
                if is_set && !uses(&config, layer) {
                    return Err(format!("{layer}.* is set, but {PROTOCOL} does not use it: try SASL_SSL or SSL").into());
                }
            }
        }
        self.check_login(&config, listed_hosts(&config))?;
        for (name, value) in DEFAULTS {
            if config.get(name).is_none() {
                config.set(name, value);
            }
        }
        match config.create_native_config() {
            // The library's error shows the value.
            Err(KafkaError::ClientConfig(_, _, name, _)) => {
                Err(format!("librdkafka does not support the property {name:?}, or its value").into())
            }
            checked => Ok(checked.map(|_| config)?),
        }
    }

    /// Checks the settings without connecting. Returns a host on another machine that is reached without TLS.
    ///
    /// # Errors
    /// What is invalid or not supported.
    pub fn validate(&self) -> Result<Option<String>, Error> {
        let config = self.client_config()?;
        Ok(listed_hosts(&config).find(|host| !uses(&config, "ssl") && !is_local(host)).map(str::to_owned))
    }

    /// Logs in, and blocks. A server on this machine may announce others, to which a producer would send the login.
    pub(super) fn check_cluster(&self, config: &ClientConfig) -> Result<(), Error> {
        let producer = Producer::connect(config)?;
        if has_plain_login(config) {
            self.check_login(config, producer.hosts()?.iter().map(String::as_str))?;
        }
        Ok(())
    }

    fn check_login<'a>(&self, config: &ClientConfig, mut hosts: impl Iterator<Item = &'a str>) -> Result<(), Error> {
        let Some(endpoint) = self.endpoint.as_ref().filter(|_| has_plain_login(config)) else { return Ok(()) };
        hosts.try_for_each(|host| endpoint.check_plain_login(host, "security.protocol=SASL_SSL"))
    }
}

fn listed_hosts(config: &ClientConfig) -> impl Iterator<Item = &str> {
    let servers = config.get("bootstrap.servers").unwrap_or_default().split(',');
    let addresses = servers.map(|server| server.rsplit_once("://").map_or(server, |(_, address)| address));
    addresses.map(|address| address.rsplit_once(':').map_or(address, |(host, _)| host).trim())
}

fn has_plain_login(config: &ClientConfig) -> bool {
    uses(config, "sasl") && !uses(config, "ssl")
}

fn uses(config: &ClientConfig, layer: &str) -> bool {
    config.get(PROTOCOL).is_some_and(|protocol| protocol.to_ascii_lowercase().contains(layer))
}

fn set_once(config: &mut ClientConfig, name: &str, value: &str) -> Result<(), Error> {
    if config.get(name).is_some_and(|other| other != value) {
        return Err(format!("the property {name:?} is set twice").into());
    }
    config.set(name, value);
    Ok(())
}

fn add_properties(config: &mut ClientConfig, text: &str) -> Result<(), Error> {
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        match line.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            _ if line.is_empty() || line.starts_with('#') => {}
            Some((name, _)) if RESERVED.contains(&name) => {
                return Err(format!("the relay sets the property {name:?} itself: remove it").into());
            }
            Some((name, value)) if !name.contains([' ', '\t', ':']) => set_once(config, name, value)?,
            _ => return Err(format!("line {number} of the properties is not NAME=VALUE").into()),
        }
    }
    Ok(())
}

fn add_tls(config: &mut ClientConfig, tls: &Tls) -> Result<(), Error> {
    tls.load()?;
    if config.get(PROTOCOL).is_none() {
        let protocol = if config.get("sasl.username").is_some() { "SASL_SSL" } else { "SSL" };
        config.set(PROTOCOL, protocol);
    }
    let certificate = tls.certificate.as_ref();
    for (name, path) in
        [("ca", tls.ca.as_ref()), ("certificate", certificate), ("key", tls.key.as_ref().or(certificate))]
    {
        if let Some(path) = path {
            set_once(config, &format!("ssl.{name}.location"), &path.to_string_lossy())?;
        }
    }
    set_once(config, "enable.ssl.certificate.verification", &(tls.verify != Verify::Nothing).to_string())?;
    set_once(config, "ssl.endpoint.identification.algorithm", if tls.verify == Verify::Full { "https" } else { "none" })
}
