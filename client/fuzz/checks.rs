//! What must hold for any bytes. The tests of the client try those in the archives of `corpus`. To look for others, in
//! the folder `client`:
//!
//! ```sh
//! cargo install cargo-fuzz
//! tar -C fuzz/corpus -xf fuzz/corpus/certificate.tar    # or: message
//! cargo +nightly fuzz run certificate
//! cargo +nightly fuzz cmin certificate                  # keeps only inputs that others do not replace
//! tar -C fuzz/corpus -cf fuzz/corpus/certificate.tar --format=ustar --sort=name --mtime=@0 --owner=0 --group=0 certificate
//! ```

use std::fmt::Debug;

use prost::Message;
use rustls::pki_types::CertificateDer;
use verdict_client::{
    Branch, HistoryQuery, Voted,
    tls::Identity,
    wire::{FromWire, ToWire},
};
use verdict_proto::v1;

/// A certificate has one owner, or is refused.
pub(super) fn certificate(bytes: &[u8]) {
    if let Ok(owner) = Identity::of(&CertificateDer::from(bytes)) {
        let uri = owner.to_string();
        assert!(bytes.windows(uri.len()).any(|part| part == uri.as_bytes()), "{uri} is not in the certificate");
    }
}

/// A message is refused, or means the same after it has been passed on.
pub(super) fn message(bytes: &[u8]) {
    pass_on::<v1::Branch, Branch>(bytes);
    pass_on::<v1::ListHistoryRequest, HistoryQuery>(bytes);
    pass_on::<v1::PrepareResponse, Voted>(bytes);
}

fn pass_on<W, T>(bytes: &[u8])
where
    W: Message + Default,
    T: FromWire<W> + ToWire<Wire = W> + Clone + Debug + PartialEq,
{
    if let Some(value) = W::decode(bytes).ok().and_then(|wire| T::from_wire(wire).ok()) {
        assert_eq!(T::from_wire(value.clone().to_wire()), Ok(value));
    }
}
