//! Reads certificates and keys, and checks that the stores can use them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, RootCertStore};
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::{NAME, TlsError};

/// Reads a PEM file, and undoes what editors do to it: byte order marks, UTF-16, other line
/// endings and indentation.
pub fn read_pem(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);

    // If files were concatenated, a section can start in the middle of a line.
    let text = text.replace('\u{feff}', "").replace("-----BEGIN ", "\n-----BEGIN ");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}

/// Checks that stores with the `authorities` would accept `certificate` now. Both are in PEM
/// format. The error says what is wrong with the certificate.
pub fn check_certificate(authorities: &str, certificate: &str) -> Result<(), String> {
    let authorities = parse(authorities)?;
    check(&authorities, &parse(certificate)?, SystemTime::now()).map(drop)
}

pub(super) fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "the provider that replaces it takes minutes to compile")]
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(super) fn read(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_pem(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text)).map_err(|why| TlsError::File { path: path.to_owned(), why })
}

pub(super) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let wrong = |why: String| TlsError::File { path: path.to_owned(), why };
    let text = read_pem(path).map_err(|error| wrong(error.to_string()))?;
    if text.contains("ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(wrong("the key has a passphrase. Remove it with `openssl pkey`".to_owned()));
    }

    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => wrong("there is no private key in it".to_owned()),
        _ => wrong(DAMAGED.to_owned()),
    })
}

/// The errors of the parser quote the file, which may contain a key.
const DAMAGED: &str = "it is incomplete, or not in PEM format";

fn parse(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err("there is no certificate in it".to_owned()),
        found => found.map_err(|_| DAMAGED.to_owned()),
    }
}

/// Checks a store's certificate as its peers will, and returns when it stops working. That is
/// earlier than its own end if its authority or an intermediate certificate expires first.
pub(super) fn check(
    authorities: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
    now: SystemTime,
) -> Result<SystemTime, String> {
    let own = details(chain.first().ok_or("there is no certificate in it")?)?;
    check_period(&own, now).map_err(|why| format!("the certificate {why}"))?;
    verify(authorities, chain, now).map_err(explain)?;

    // rustls ignores the period of an authority, but other clients don't.
    let signers = authorities.iter().filter(|one| verify(&[(*one).clone()], chain, now).is_ok());
    let signers = signers.map(details).collect::<Result<Vec<_>, _>>()?;
    let signer = signers.iter().max_by_key(|one| (check_period(one, now).is_ok(), end(one)));
    let signer = signer.ok_or("no authority has signed the certificate")?;
    check_period(signer, now).map_err(|why| format!("its authority in ca.pem {why}"))?;

    // A chain may also carry certificates that are no longer needed.
    let ends = chain.iter().filter_map(|link| Some(end(&details(link).ok()?)));
    Ok(ends.filter(|end| *end >= now).fold(end(&own).min(end(signer)), SystemTime::min))
}

/// The contents of `ca.pem` and `store.pem`.
#[derive(PartialEq)]
pub(super) struct Certificates {
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// Empty for a client.
    pub(super) chain: Vec<CertificateDer<'static>>,
}

impl Certificates {
    /// Checks that a store with these files and one with the `old` ones accept each other.
    pub(super) fn check_against(&self, old: &Certificates, now: SystemTime) -> Result<(), String> {
        let accepts =
            |one: &Self, other: &Self| verify(&one.authorities, &other.chain, now).is_ok();
        // Once the old certificate has expired, there is nothing to lose.
        if !accepts(old, old) || (accepts(old, self) && accepts(self, old)) {
            return Ok(());
        }
        Err("the new files have another authority, which would cut this store off from those with \
             the old ones. To change it, first put both authorities into ca.pem on all stores, then \
             replace the certificates, and then drop the old authority. Or restart all stores"
            .to_owned())
    }
}

/// Verifies a certificate for both ends of a connection between stores.
fn verify(
    authorities: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
    now: SystemTime,
) -> Result<(), rustls::Error> {
    let (own, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    let general = |error: &dyn std::error::Error| rustls::Error::General(error.to_string());
    let name = ServerName::try_from(NAME).map_err(|error| general(&error))?;
    let roots = roots(authorities)?;

    let server = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider());
    let server = server.build().map_err(|error| general(&error))?;
    server.verify_server_cert(own, rest, &name, &[], now)?;

    let client = WebPkiClientVerifier::builder_with_provider(roots, provider());
    let client = client.build().map_err(|error| general(&error))?;
    client.verify_client_cert(own, rest, now).map(drop)
}

pub(super) fn roots(
    authorities: &[CertificateDer<'_>],
) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
    Ok(Arc::new(roots))
}

fn explain(error: rustls::Error) -> String {
    use CertificateError as Why;
    let rustls::Error::InvalidCertificate(why) = error else { return error.to_string() };
    match why {
        Why::NotValidForName | Why::NotValidForNameContext { .. } => format!(
            "the certificate is not valid for the name \"{NAME}\", which stores expect of each \
             other. Add DNS:{NAME} to its subject alternative names"
        ),
        Why::InvalidPurpose | Why::InvalidPurposeContext { .. } => {
            "stores use the certificate on both ends of a connection, so its extended key usage \
             must include serverAuth and clientAuth"
                .to_owned()
        }
        Why::UnknownIssuer | Why::BadSignature => {
            "the certificate was not signed by an authority in ca.pem, or lacks its intermediate \
             certificates"
                .to_owned()
        }
        why => format!("the certificate is invalid: {why}"),
    }
}

fn details<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map(|(_, details)| details).map_err(|_| "the certificate is damaged".to_owned())
}

fn check_period(certificate: &X509Certificate<'_>, now: SystemTime) -> Result<(), String> {
    let period = certificate.validity();
    if now < time(period.not_before) {
        let start = period.not_before;
        return Err(format!("is not valid before {start}. Check the clock of this machine"));
    }
    if now > time(period.not_after) {
        return Err(format!("expired on {}. Renew it, e.g. with `raftkv cert`", period.not_after));
    }
    Ok(())
}

fn end(certificate: &X509Certificate<'_>) -> SystemTime {
    time(certificate.validity().not_after)
}

fn time(time: ASN1Time) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}
