//! `raftkv cert` creates a certificate authority and a certificate that all stores can share.
//!
//! In a directory that already has them, it renews the certificate, with the same authority and
//! names. No file is replaced before the new certificate has passed the checks of a store.

mod issuer;

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use raftstore::transport::tls::{FILES, NAME, check_certificate, read_pem};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use super::output::say;

/// The private key of the certificate authority. It's not needed by any store, and should be kept
/// in a safe place.
const AUTHORITY_KEY: &str = "ca-key.pem";

const DEFAULT_HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

const AUTHORITY_LIFETIME: Duration = Duration::days(3650);

/// Apple's clients refuse certificates that last longer than 825 days.
const LIFETIME: Duration = Duration::days(730);

/// Certificates start this much earlier, since the clocks of other machines may be slow.
const CLOCK_ERROR_MAX: Duration = Duration::days(1);

/// The modes of new files.
const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct CertArgs {
    /// Directory for the certificates, created if it doesn't exist
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Host names and addresses that clients use to connect, in case they verify them [default:
    /// those of the certificate in DIR, or localhost 127.0.0.1]
    #[arg(value_name = "HOST")]
    pub hosts: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(
        "{}: cannot read the key. It must be in PKCS #8 format and have no passphrase. Convert it with \
         `openssl pkcs8 -topk8 -nocrypt`", .0.display()
    )]
    Key(PathBuf),
    #[error("cannot create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error(
        "{} contains certificates, but not their authority's key {AUTHORITY_KEY}. Copy the key to this directory, or use \
         another one", .0.display()
    )]
    NoKey(PathBuf),
    #[error(
        "{} has no certificate for the key in {AUTHORITY_KEY}. Restore the files that belong together, or \
         use another directory", .0.display()
    )]
    OtherKey(PathBuf),
    #[error(
        "{}: the authority expired on {end}. To renew it with the same key, move this file aside and run the \
         command again. Then copy the new one to all stores and clients", path.display()
    )]
    Expired { path: PathBuf, end: time::Date },
    #[error("{}: cannot read the names of this certificate. List the hosts after the directory", .0.display())]
    NoNames(PathBuf),
    #[error("{0:?} is not a host name or an IP address. Leave out any port")]
    Host(String),
    #[error(
        "nothing was changed, since the new certificate would not work ({0}). Issue it with the tools of your \
         authority, or use another directory"
    )]
    Unusable(String),
    #[error(
        "nothing was changed, since a renewed authority might not work with the files in use: {0}. Copy a \
         store's store.pem to this directory, or renew ca.pem with the tools of your authority"
    )]
    Renewal(&'static str),
}

struct Authority {
    /// The contents of `ca.pem`.
    pem: String,
    issuer: Issuer<'static, KeyPair>,
    end: OffsetDateTime,
}

/// A file to write.
struct Output {
    path: PathBuf,
    text: String,
    mode: u32,
}

/// Creates a certificate for a store, and also the certificate authority if it doesn't exist.
pub(crate) fn run(args: &CertArgs) -> Result<(), CertError> {
    say(&create(args, OffsetDateTime::now_utc())?);
    Ok(())
}

/// Writes the files, and returns a message for the user.
fn create(args: &CertArgs, now: OffsetDateTime) -> Result<String, CertError> {
    let [_, certificate_path, key_path] = FILES.map(|file| args.dir.join(file));
    let in_use = read(&certificate_path)?;
    let previous = in_use.as_deref().map(hosts_of);
    let hosts = match (parse_hosts(&args.hosts)?, &previous) {
        (given, _) if !given.is_empty() => given,
        (_, Some(kept)) => kept.clone().ok_or(CertError::NoNames(certificate_path.clone()))?,
        (_, None) => DEFAULT_HOSTS.map(str::to_owned).into(),
    };

    let mut outputs = Vec::new();
    let authority = authority(&args.dir, in_use.as_deref(), now, &mut outputs)?;
    let created = if outputs.is_empty() {
        "a new certificate"
    } else if outputs.iter().any(|output| output.path.ends_with(AUTHORITY_KEY)) {
        "a certificate authority and a certificate"
    } else if in_use.is_none() {
        "a new ca.pem for the authority's existing key (with the default name, since no store.pem shows the old \
         one), and a certificate"
    } else {
        "a new ca.pem for the authority's existing key, and a certificate"
    };

    let end = authority.end.min(now + LIFETIME);
    let key = KeyPair::generate()?;
    let certificate = store_params(&hosts, now, end)?.signed_by(&key, &authority.issuer)?.pem();
    check_certificate(&authority.pem, &certificate).map_err(CertError::Unusable)?;

    // If a store reloads the files in between, the two don't match, and it keeps the old ones.
    outputs.push(Output { path: key_path, text: key.serialize_pem(), mode: SECRET });
    outputs.push(Output { path: certificate_path, text: certificate, mode: PUBLIC });
    write_all(&args.dir, &outputs)?;

    let mut text = format!(
        "Created {created} for {} in {}. It is valid until {}{}.\n",
        if hosts.is_empty() { NAME.to_owned() } else { hosts.join(" ") },
        args.dir.display(),
        end.date(),
        if end == authority.end { ", when its authority expires" } else { "" },
    );
    for host in previous.iter().flatten().flatten().filter(|host| !hosts.contains(host)) {
        text += &format!("Unlike the previous one, it is not valid for {}.\n", host.escape_debug());
    }
    text += &format!(
        "Copy {} to each machine, and start the stores with --tls DIR. Clients only need {}.\n\
         Keep {AUTHORITY_KEY} in a safe place, because anyone who has it can add stores to the cluster.\n",
        FILES.join(", "),
        FILES[0],
    );
    Ok(text)
}

/// Returns the authority of a directory. Whatever it lacks is created and added to `outputs`.
/// `in_use` is the certificate that the stores have so far.
fn authority(
    dir: &Path,
    in_use: Option<&str>,
    now: OffsetDateTime,
    outputs: &mut Vec<Output>,
) -> Result<Authority, CertError> {
    let (path, key_path) = (dir.join(FILES[0]), dir.join(AUTHORITY_KEY));
    let existing = read(&path)?;
    let key = match read(&key_path)? {
        Some(text) => KeyPair::from_pem(&text).map_err(|_| CertError::Key(key_path))?,
        None if existing.is_some() || in_use.is_some() => {
            return Err(CertError::NoKey(dir.to_owned()));
        }
        None => {
            let key = KeyPair::generate()?;
            outputs.push(Output { path: key_path, text: key.serialize_pem(), mode: SECRET });
            key
        }
    };
    let pem = match existing {
        Some(pem) => pem,
        None => {
            let pem = match in_use {
                Some(chain) => {
                    issuer::renew(authority_params(now), &key, chain).map_err(CertError::Renewal)?
                }
                // Another tool has made this kind of key, so the default name would be wrong.
                None if key.algorithm() != KeyPair::generate()?.algorithm() => {
                    return Err(CertError::Renewal("there is no store.pem to take its name from"));
                }
                None => authority_params(now).self_signed(&key)?.pem(),
            };
            outputs.push(Output { path: path.clone(), text: pem.clone(), mode: PUBLIC });
            pem
        }
    };

    // While one authority replaces another, the file has both.
    let of_key = |section: Pem| {
        let details = section.parse_x509().ok()?;
        let end = details.validity().not_after.to_datetime();
        let has_key = details.public_key().raw == key.subject_public_key_info();
        has_key.then_some((end, section.contents))
    };
    let found = sections(&pem).filter_map(of_key).max();
    let (end, der) = found.ok_or(CertError::OtherKey(path.clone()))?;
    if end <= now {
        return Err(CertError::Expired { path, end: end.date() });
    }
    Ok(Authority { issuer: Issuer::from_ca_cert_der(&der.into(), key)?, pem, end })
}

/// Stores keep trusting a renewed authority as long as its name and key stay the same.
fn authority_params(now: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "raftkv authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = now - CLOCK_ERROR_MAX;
    params.not_after = now + AUTHORITY_LIFETIME;
    // The default follows from the key, but no two certificates may share one (RFC 5280).
    params.serial_number = Some((now.unix_timestamp_nanos() as u64).into());
    params
}

fn store_params(
    hosts: &[String],
    now: OffsetDateTime,
    end: OffsetDateTime,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([&[NAME.to_owned()], hosts].concat())?;
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = now - CLOCK_ERROR_MAX;
    params.not_after = end;

    // These add the identifiers of both keys, which strict verification asks for (RFC 5280).
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Checks the hosts of the command line, which may also be separated by commas.
fn parse_hosts(words: &[String]) -> Result<Vec<String>, CertError> {
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=63).contains(&label.len()) && label.chars().all(is_allowed)
    };
    let parse = |word: &str| {
        if let Ok(ip) = word.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
            return Ok(ip.to_string());
        }
        let name = word.strip_suffix('.').unwrap_or(word);
        let is_name = name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label);
        if is_name {
            Ok(name.to_owned())
        } else {
            Err(CertError::Host(word.chars().take(80).collect()))
        }
    };
    let words = words.iter().flat_map(|word| word.split([',', ' ']));
    words.filter(|word| !word.is_empty()).map(parse).collect()
}

/// Returns the hosts of a certificate other than [`NAME`], or `None` if it is damaged.
fn hosts_of(pem: &str) -> Option<Vec<String>> {
    let section = sections(pem).next()?;
    let details = section.parse_x509().ok()?;
    let names = details.subject_alternative_name().ok()?;

    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => (name != NAME).then(|| name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(ip.ok()?.to_string())
        }
        _ => None,
    };
    Some(names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect())
}

fn sections(pem: &str) -> impl Iterator<Item = Pem> {
    let sections = Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok);
    sections.filter(|section| section.label == "CERTIFICATE")
}

/// Reads a PEM file, if it exists.
fn read(path: &Path) -> Result<Option<String>, CertError> {
    match read_pem(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(CertError::File { path: path.to_owned(), source }),
    }
}

/// Writes all files before it replaces any, so that a full disk can't separate a key from its
/// certificate.
fn write_all(dir: &Path, outputs: &[Output]) -> Result<(), CertError> {
    let failed = |path: &Path, source| CertError::File { path: path.to_owned(), source };
    fs::create_dir_all(dir).map_err(|source| failed(dir, source))?;

    for output in outputs {
        output.prepare().map_err(|source| failed(&output.path, source))?;
    }
    for output in outputs {
        let renamed = fs::rename(output.temporary(), &output.path);
        renamed.map_err(|source| failed(&output.path, source))?;
    }
    let synced = File::open(dir.join(".")).and_then(|dir| dir.sync_all());
    synced.map_err(|source| failed(dir, source))
}

impl Output {
    fn temporary(&self) -> PathBuf {
        self.path.with_extension("tmp")
    }

    /// Writes the temporary file. It gets the owner and mode of the file that it will replace, or
    /// a store that runs as another user could no longer read it.
    fn prepare(&self) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let options = options.write(true).create(true).truncate(true).mode(SECRET);
        let mut file = options.open(self.temporary())?;

        let old = fs::metadata(&self.path).ok();
        if let Some(old) = &old {
            // Only root can give a file away, but any member can keep its group.
            let _ = fchown(&file, None, Some(old.gid()));
            let _ = fchown(&file, Some(old.uid()), None);
        }
        let mode = old.map_or(self.mode, |old| old.mode() & 0o777);
        file.set_permissions(Permissions::from_mode(mode))?;

        file.write_all(self.text.as_bytes())?;
        file.sync_all()
    }
}

#[cfg(test)]
mod tests;
