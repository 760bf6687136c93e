//! `raftkv cert` creates a certificate authority and a certificate that all stores can share.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use raftstore::transport::tls::{FILES, NAME};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::output::say;

/// The private key of the certificate authority. It's not needed by any store, and should be kept
/// in a safe place.
const AUTHORITY_KEY: &str = "ca-key.pem";

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct CertArgs {
    /// Directory for the certificates, created if it doesn't exist
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Host names and addresses that clients use to connect, in case they verify them
    #[arg(value_name = "HOST", default_values = ["localhost", "127.0.0.1"])]
    pub hosts: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Key { path: PathBuf, source: rcgen::Error },
    #[error("cannot create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error(
        "{} contains ca.pem, but not its key {AUTHORITY_KEY}. Copy the key to this directory, or use \
         another one", .0.display()
    )]
    NoKey(PathBuf),
}

/// Creates a certificate for a store, and also the certificate authority if it doesn't exist.
pub(crate) fn run(args: &CertArgs) -> Result<(), CertError> {
    let [authority, certificate, key] = FILES.map(|file| args.dir.join(file));
    let authority_key = args.dir.join(AUTHORITY_KEY);
    fs::create_dir_all(&args.dir)
        .map_err(|source| CertError::File { path: args.dir.clone(), source })?;
    let is_new = !authority.exists();
    let issuer_key = if is_new {
        let new = KeyPair::generate()?;
        write(&authority_key, &new.serialize_pem())?;
        write(&authority, &authority_params().self_signed(&new)?.pem())?;
        new
    } else if authority_key.exists() {
        let text = fs::read_to_string(&authority_key)
            .map_err(|source| CertError::File { path: authority_key.clone(), source })?;
        KeyPair::from_pem(&text).map_err(|source| CertError::Key { path: authority_key, source })?
    } else {
        return Err(CertError::NoKey(args.dir.clone()));
    };
    let hosts = [NAME.to_owned()].into_iter().chain(args.hosts.iter().cloned());
    let mut params = CertificateParams::new(hosts.collect::<Vec<_>>())?;
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let own = KeyPair::generate()?;
    let issuer = Issuer::new(authority_params(), issuer_key);
    // The key comes first. If a store reloads the files in between, the two don't match, and it
    // keeps using the old ones.
    write(&key, &own.serialize_pem())?;
    write(&certificate, &params.signed_by(&own, &issuer)?.pem())?;
    let dir = args.dir.display();
    say(&format!(
        "Created {} for {} in {dir}.\n\
         Copy {} to each machine, and start the stores with --tls DIR. Clients only need {}.\n\
         Keep {AUTHORITY_KEY} in a safe place, because anyone who has it can add stores to the cluster.\n",
        if is_new { "a certificate authority and a certificate" } else { "a new certificate" },
        args.hosts.join(" "),
        FILES.join(", "),
        FILES[0],
    ));
    Ok(())
}

/// Never change these parameters, as they are not read from the existing certificate.
fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "raftkv authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Atomically replaces a file with one that only its owner can read.
fn write(path: &Path, text: &str) -> Result<(), CertError> {
    let new = path.with_extension("tmp");
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(&new);
    let written = file.and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    });
    written.map_err(|source| CertError::File { path: path.to_owned(), source })
}
