//! The configuration files and certificates of the brokers.

use std::{collections::BTreeMap, fs, path::Path};

use super::{BrokerKind, BrokerServer};
use crate::database_server::new_certificates;

const DURABLE_REDIS: &str = "appendonly yes\nappendfsync always\nsave \"\"";

impl BrokerServer {
    pub(super) fn config(&self) -> String {
        let (port, folder) = (self.port, self.folder.path().display());
        let (ca, own) = (format!("{folder}/ca.pem"), format!("{folder}/server.pem"));
        let config = match (self.broker, &self.password) {
            (BrokerKind::Nats, None) => "debug: false".to_owned(),
            (BrokerKind::Nats, Some(password)) => format!(
                "tls {{ca_file: {ca:?}, cert_file: {own:?}, key_file: {own:?}, verify: true, timeout: 30}}
                 authorization {{user: relay, password: {password:?}, timeout: 30}}"
            ),
            (BrokerKind::Redis, None) => format!("port {port}\n{DURABLE_REDIS}"),
            (BrokerKind::Redis, Some(password)) => format!(
                "port 0
                 {DURABLE_REDIS}
                 tls-port {port}
                 tls-ca-cert-file {ca}
                 tls-cert-file {own}
                 tls-key-file {own}
                 requirepass administrator
                 user relay on >{password} ~shop:* +xadd +xinfo +exists +multi +exec +info +wait +config|get +xrange"
            ),
            (BrokerKind::RabbitMq, None) => format!("listeners.tcp.1 = 127.0.0.1:{port}"),
            (BrokerKind::RabbitMq, Some(password)) => format!(
                "listeners.tcp = none
                 listeners.ssl.1 = 127.0.0.1:{port}
                 ssl_options.cacertfile = {ca}
                 ssl_options.certfile = {own}
                 ssl_options.keyfile = {own}
                 ssl_options.verify = verify_peer
                 ssl_options.fail_if_no_peer_cert = true
                 default_user = relay
                 default_pass = {password}"
            ),
            (BrokerKind::Kafka, None) => self.kafka_config("PLAINTEXT"),
            (BrokerKind::Kafka, Some(password)) => format!(
                "{}
                 ssl.keystore.type=PEM
                 ssl.keystore.location={own}
                 ssl.truststore.type=PEM
                 ssl.truststore.location={ca}
                 sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
                 listener.name.client.ssl.client.auth=required
                 listener.name.client.scram-sha-512.sasl.jaas.config=\
                 org.apache.kafka.common.security.scram.ScramLoginModule required;
                 listener.name.client.plain.sasl.jaas.config=\
                 org.apache.kafka.common.security.plain.PlainLoginModule required user_relay={password:?};",
                self.kafka_config("SASL_SSL")
            ),
        };
        config.lines().chain(self.settings.lines()).flat_map(|line| [line.trim(), "\n"]).collect()
    }

    fn kafka_config(&self, protocol: &str) -> String {
        let (port, [controller, inner], folder) = (self.port, self.inner_ports, self.folder.path().display());
        format!(
            "process.roles=broker,controller
             node.id=1
             log.dirs={folder}/data
             listeners=CLIENT://127.0.0.1:{port},PLAINTEXT://127.0.0.1:{inner},CONTROLLER://127.0.0.1:{controller}
             listener.security.protocol.map=CLIENT:{protocol},PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
             controller.listener.names=CONTROLLER
             controller.quorum.voters=1@127.0.0.1:{controller}
             num.partitions=4
             offsets.topic.replication.factor=1
             offsets.topic.num.partitions=1
             transaction.state.log.replication.factor=1
             transaction.state.log.min.isr=1
             transaction.state.log.num.partitions=1
             log.cleaner.dedupe.buffer.size=2097152
             broker.heartbeat.interval.ms=500
             broker.session.timeout.ms=4000"
        )
    }
}

pub(super) fn write_certificates(folder: &Path) {
    let [files, other] = [(); 2].map(|()| BTreeMap::from_iter(new_certificates().unwrap()));
    fs::write(folder.join("ca.pem"), &files["ca.pem"]).unwrap();
    fs::write(folder.join("other-ca.pem"), &other["ca.pem"]).unwrap();
    for (key, certificate) in [("server.key", "server.pem"), ("client.key", "client.pem")] {
        fs::write(folder.join(certificate), files[key].clone() + &files[certificate]).unwrap();
    }
}
