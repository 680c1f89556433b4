//! TLS between clients, nodes and participants. Both sides of a connection show a certificate.
//!
//! ```no_run
//! use verdict_client::{Options, Verdict, tls::Tls};
//!
//! # fn connect() -> Result<(), Box<dyn std::error::Error>> {
//! let tls = Tls::load("ca.pem", "checkout.pem", "checkout.key")?;
//! let verdict = Verdict::new(Options { connector: tls.into(), ..Options::new(["10.0.0.1:7401", "10.0.0.2:7401"]) })?;
//! # Ok(())
//! # }
//! ```
//!
//! The files can be replaced while a program runs: see [`Tls::reload`].

mod identity;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{
    CertificateError, ClientConfig, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use thiserror::Error;
use time::OffsetDateTime;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, server::TlsStream};
use tonic::transport::{Channel, Endpoint};
use verdict_types::Role;

pub use self::identity::{Identity, InvalidIdentity};
use crate::connector::{Server, socket};

/// Why certificates can't be used.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("{}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    #[error("{}: the certificate, or that of its authority, is valid only until {on}: renew it", path.display())]
    Expired { path: PathBuf, on: String },
    #[error(
        "{}: the certificate belongs to {found}, but this program is {expected}: replace the file with one of the same name",
        path.display()
    )]
    OtherIdentity { path: PathBuf, found: Box<Identity>, expected: Box<Identity> },
}

/// A certificate, its key, and the authorities that are trusted. Clones share it.
#[derive(Clone, Debug)]
pub struct Tls(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    files: Files,
    loaded: RwLock<Loaded>,
}

#[derive(Clone, Debug)]
struct Files {
    /// Certificates of trusted authorities. Two of them while one replaces the other.
    authorities: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

#[derive(Clone, Debug)]
struct Loaded {
    identity: Identity,
    certificate: CertificateDer<'static>,
    ends: UnixTime,
    client: Arc<ClientConfig>,
    /// For connections on which each call has a token.
    anonymous: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    /// For browsers.
    web: Arc<ServerConfig>,
}

impl Tls {
    /// Reads PEM files: the trusted authorities, the own certificate, and its key.
    ///
    /// # Errors
    /// A file can't be read, the key does not fit, or the certificate has expired or comes from another authority.
    pub fn load(
        authorities: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<Self, TlsError> {
        let files = Files { authorities: authorities.into(), certificate: certificate.into(), key: key.into() };
        let loaded = RwLock::new(files.load()?);
        Ok(Self(Arc::new(Shared { files, loaded })))
    }

    fn loaded(&self) -> Loaded {
        self.0.loaded.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The owner of the certificate.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.loaded().identity
    }

    /// When the certificate in use, or an intermediate one, expires: in milliseconds since 1970.
    #[must_use]
    pub fn ends_ms(&self) -> u64 {
        self.loaded().ends.as_secs().saturating_mul(1_000)
    }

    /// Reads the files again, and uses them for new connections. Returns whether the certificate is another one.
    ///
    /// # Errors
    /// As [`Self::load`], or the certificate has another owner. The old certificate stays in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let (old, new) = (self.loaded(), self.0.files.load()?);
        if new.identity != old.identity {
            let path = self.0.files.certificate.clone();
            let (found, expected) = (Box::new(new.identity), Box::new(old.identity));
            return Err(TlsError::OtherIdentity { path, found, expected });
        }
        let is_new = new.certificate != old.certificate;
        *self.0.loaded.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(is_new)
    }

    pub(crate) fn connect(&self, endpoint: &Endpoint, server: Server<'_>) -> Channel {
        let tls = self.clone();
        connect(endpoint, server, &self.identity().cluster, move || tls.loaded().client)
    }

    /// As [`Self::connect`], but without showing the certificate: each call needs a token.
    pub(crate) fn connect_anonymously(&self, endpoint: &Endpoint, server: Server<'_>) -> Channel {
        let tls = self.clone();
        connect(endpoint, server, &self.identity().cluster, move || tls.loaded().anonymous)
    }

    /// Opens a connection to a participant that serves HTTP without gRPC.
    pub(crate) async fn open(&self, uri: &Uri, resource: &str) -> io::Result<ClientStream> {
        let loaded = self.loaded();
        let mut config = (*loaded.client).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let name = identity::host_name(&loaded.identity.cluster, Server::Participant(resource));
        connect_tls(uri, true, name, Arc::new(config)).await
    }

    /// Accepts a connection of a browser. It is not asked for a certificate.
    ///
    /// # Errors
    /// The other side does not trust this certificate, or is gone. Limit the time that this may take.
    pub async fn accept_browser<S>(&self, socket: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        TlsAcceptor::from(self.loaded().web).accept(socket).await
    }

    /// Accepts a connection. Returns it with the owner of the other side's certificate. A participant accepts only nodes.
    ///
    /// # Errors
    /// The other side has no valid certificate of this cluster, or is gone. Limit the time that this may take.
    pub async fn accept<S>(&self, socket: S) -> io::Result<(TlsStream<S>, Identity)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let (stream, identity) = self.accept_anybody(socket).await?;
        let identity = identity.ok_or_else(|| io::Error::other("no certificate"))?;
        // A participant's caller can commit and cancel its branches.
        if self.loaded().identity.caller.role == Role::Participant && identity.caller.role != Role::Node {
            return Err(io::Error::other(format!("{identity} is no node, and only nodes may call a participant")));
        }
        Ok((stream, identity))
    }

    /// As [`Self::accept`], but the other side may do without a certificate. Then each of its calls needs a token.
    ///
    /// # Errors
    /// As [`Self::accept`], if the other side shows a certificate.
    pub async fn accept_anybody<S>(&self, socket: S) -> io::Result<(TlsStream<S>, Option<Identity>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let loaded = self.loaded();
        let stream = TlsAcceptor::from(loaded.server).accept(socket).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let identity = certificates.and_then(|chain| chain.first()).map(Identity::of).transpose();
        let identity = identity.map_err(io::Error::other)?;
        match &identity {
            Some(identity) if identity.cluster != loaded.identity.cluster => {
                Err(io::Error::other(format!("{identity} belongs to another cluster")))
            }
            Some(_) | None => Ok((stream, identity)),
        }
    }

    /// Why the certificate is not valid after this time.
    #[must_use]
    pub fn problem_in(&self, time: Duration) -> Option<TlsError> {
        let later = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + time);
        self.0.files.check(later).err()
    }
}

/// The authorities that are trusted, for a caller that has a token in the place of a certificate.
#[derive(Clone, Debug)]
pub struct Trust {
    cluster: String,
    client: Arc<ClientConfig>,
}

impl Trust {
    /// Reads a PEM file with the trusted authorities of a cluster.
    ///
    /// # Errors
    /// The file can't be read or has no valid certificate.
    pub fn load(authorities: &Path, cluster: impl Into<String>) -> Result<Self, TlsError> {
        let client = anonymous_config(read_roots(authorities)?).map_err(|error| file_error(authorities, error))?;
        Ok(Self { cluster: cluster.into(), client: Arc::new(client) })
    }

    pub(crate) fn connect(&self, endpoint: &Endpoint, server: Server<'_>) -> Channel {
        let client = Arc::clone(&self.client);
        connect(endpoint, server, &self.cluster, move || Arc::clone(&client))
    }
}

type ClientStream = tokio_rustls::client::TlsStream<TcpStream>;

/// Returns a channel that connects when it is first used, with the configuration that `config` returns then.
fn connect(
    endpoint: &Endpoint,
    server: Server<'_>,
    cluster: &str,
    config: impl Fn() -> Arc<ClientConfig> + Clone + Send + Sync + 'static,
) -> Channel {
    let name = identity::host_name(cluster, server);
    let is_participant = matches!(server, Server::Participant(_));
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let config = config();
        let name = name.clone();
        async move { connect_tls(&uri, is_participant, name, config).await.map(TokioIo::new) }
    }))
}

/// Opens a connection to a server whose certificate has this name.
async fn connect_tls(
    uri: &Uri,
    is_participant: bool,
    name: String,
    config: Arc<ClientConfig>,
) -> io::Result<ClientStream> {
    let socket = socket::open(uri, is_participant).await?;
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, socket).await
}

impl Files {
    fn load(&self) -> Result<Loaded, TlsError> {
        let provider = provider();
        let roots = read_roots(&self.authorities)?;
        let chain = read_certificates(&self.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&read_pem(&self.key)?).map_err(|error| file_error(&self.key, error))?;
        let certificate = chain.first().ok_or_else(|| file_error(&self.certificate, "it has no certificate"))?.clone();
        let identity = Identity::of(&certificate).map_err(|error| file_error(&self.certificate, error))?;

        // The other side would refuse it.
        self.check(UnixTime::now())?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = verifier.allow_unauthenticated().build();
        let verifier = verifier.map_err(|error| file_error(&self.authorities, error))?;
        let ends = find_end(&*verifier, &certificate, &chain[1..]);
        let load = || {
            let server =
                || ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
            let client = client_config(&provider, Arc::clone(&roots), chain.clone(), key.clone_key())?;
            let anonymous = anonymous_config(Arc::clone(&roots))?;
            let for_all = server()?.with_client_cert_verifier(verifier);
            let mut grpc = for_all.with_single_cert(chain.clone(), key.clone_key())?;
            let mut web = server()?.with_no_client_auth().with_single_cert(chain.clone(), key.clone_key())?;
            grpc.alpn_protocols = vec![b"h2".to_vec()];
            web.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            Ok((Arc::new(client), Arc::new(anonymous), Arc::new(grpc), Arc::new(web)))
        };
        let (client, anonymous, server, web) = load().map_err(|error: rustls::Error| file_error(&self.key, error))?;
        Ok(Loaded { identity, certificate, ends, client, anonymous, server, web })
    }

    /// Checks whether the certificate is valid at this time.
    fn check(&self, at: UnixTime) -> Result<(), TlsError> {
        let roots = read_roots(&self.authorities)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        let verifier = verifier.map_err(|error| file_error(&self.authorities, error))?;
        let chain = read_certificates(&self.certificate)?;
        let (certificate, rest) =
            chain.split_first().ok_or_else(|| file_error(&self.certificate, "it has no certificate"))?;
        match verifier.verify_client_cert(certificate, rest, at) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
                let end = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(not_after.as_secs());
                Err(TlsError::Expired { path: self.certificate.clone(), on: end.date().to_string() })
            }
            Err(error) => Err(file_error(&self.certificate, error)),
        }
    }
}

/// The last time at which a chain is valid. The verifier names the end of one expired certificate at a time.
fn find_end(verifier: &dyn ClientCertVerifier, own: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> UnixTime {
    const YEAR_10000: Duration = Duration::from_secs(253_402_300_800);
    let mut end = UnixTime::since_unix_epoch(YEAR_10000);
    while let Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
        verifier.verify_client_cert(own, rest, end)
        && not_after < end
    {
        end = not_after;
    }
    end
}

/// Reads a file without byte-order marks. Files that were joined may have several.
fn read_pem(path: &Path) -> Result<Vec<u8>, TlsError> {
    verdict_types::read_pem(path).map(String::into_bytes).map_err(|error| file_error(path, error))
}

fn read_roots(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in read_certificates(path)? {
        roots.add(authority).map_err(|error| file_error(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// The alternative, which has post-quantum algorithms, would take minutes to compile.
#[allow(deprecated, reason = "it is kept for those who do without post-quantum algorithms")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, rustls::Error> {
    let config = ClientConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions()?;
    let mut config = config.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// For a caller without a certificate.
fn anonymous_config(roots: Arc<RootCertStore>) -> Result<ClientConfig, rustls::Error> {
    let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates = CertificateDer::pem_slice_iter(&read_pem(path)?).collect::<Result<Vec<_>, _>>();
    certificates.map_err(|error| file_error(path, error))
}

fn file_error(path: &Path, problem: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), problem: problem.to_string() }
}
