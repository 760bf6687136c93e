use raftstore::transport::tls::Tls;
use tempfile::TempDir;
use x509_parser::extensions::ParsedExtension;

use super::*;

fn cert(dir: &TempDir, hosts: &[&str]) -> Result<String, CertError> {
    let hosts = hosts.iter().map(ToString::to_string).collect();
    create(&CertArgs { dir: dir.path().to_owned(), hosts }, OffsetDateTime::now_utc())
}

fn text(dir: &TempDir, file: &str) -> String {
    fs::read_to_string(dir.path().join(file)).unwrap()
}

fn hosts(dir: &TempDir) -> Vec<String> {
    hosts_of(&text(dir, "store.pem")).unwrap()
}

fn with_authority(params: &CertificateParams) -> TempDir {
    let dir = TempDir::new().unwrap();
    let key = KeyPair::generate().unwrap();
    fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.path().join(AUTHORITY_KEY), key.serialize_pem()).unwrap();
    dir
}

/// Returns the identifiers of a certificate's own key, and of the key that has signed it.
fn key_ids(pem: &str) -> [Option<Vec<u8>>; 2] {
    let section = sections(pem).next().unwrap();
    let mut ids = [None, None];
    for extension in section.parse_x509().unwrap().extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => ids[0] = Some(id.0.to_vec()),
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                ids[1] = id.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            _ => {}
        }
    }
    ids
}

#[test]
fn a_certificate_names_both_keys_and_lasts_two_years() {
    let dir = TempDir::new().unwrap();
    let now = OffsetDateTime::now_utc().replace_nanosecond(0).unwrap();
    create(&CertArgs { dir: dir.path().to_owned(), hosts: Vec::new() }, now).unwrap();

    let [own, signer] = key_ids(&text(&dir, "store.pem"));
    assert!(own.is_some() && signer.is_some());
    assert_eq!(signer, key_ids(&text(&dir, "ca.pem"))[0]);
    assert_eq!(Tls::open(dir.path()).unwrap().expiry(), Some((now + LIFETIME).into()));
    assert_eq!(hosts(&dir), DEFAULT_HOSTS);
}

#[test]
fn a_renewal_keeps_the_authority_the_names_and_the_modes() {
    let dir = TempDir::new().unwrap();
    cert(&dir, &["*.db.test,10.0.0.1,", "[::1]"]).unwrap();
    let key = dir.path().join("store-key.pem");
    assert_eq!(fs::metadata(&key).unwrap().mode() & 0o777, SECRET);
    fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
    let [authority, certificate, _] = FILES.map(|file| text(&dir, file));

    cert(&dir, &[]).unwrap();
    assert_eq!(hosts(&dir), ["*.db.test", "10.0.0.1", "::1"]);
    assert_eq!(text(&dir, "ca.pem"), authority);
    assert_ne!(text(&dir, "store.pem"), certificate);
    assert_eq!(fs::metadata(&key).unwrap().mode() & 0o777, 0o640);

    let said = cert(&dir, &["*.db.test", "::1"]).unwrap();
    assert!(said.contains("not valid for 10.0.0.1"), "{said}");
    assert!(matches!(cert(&dir, &["db.test:7001"]), Err(CertError::Host(_))));
    assert_eq!(hosts(&dir), ["*.db.test", "::1"]);
}

#[test]
fn authorities_of_past_releases_and_other_tools_can_sign() {
    let now = OffsetDateTime::now_utc().replace_nanosecond(0).unwrap();
    let mut past = authority_params(now);
    past.not_before = CertificateParams::default().not_before;
    past.not_after = CertificateParams::default().not_after;
    let mut other = authority_params(now);
    other.distinguished_name.push(DnType::OrganizationName, "Example");
    other.not_after = now + Duration::days(30);

    for (params, end) in [(past, now + LIFETIME), (other, now + Duration::days(30))] {
        let dir = with_authority(&params);
        for file in ["ca.pem", AUTHORITY_KEY] {
            let saved = format!("\u{feff}{}", text(&dir, file).replace('\n', "\r\n"));
            fs::write(dir.path().join(file), saved).unwrap();
        }
        create(&CertArgs { dir: dir.path().to_owned(), hosts: Vec::new() }, now).unwrap();
        assert_eq!(Tls::open(dir.path()).unwrap().expiry(), Some(end.into()));
    }
}

#[test]
fn an_expired_authority_is_renewed_with_its_key() {
    let dir = with_authority(&authority_params(OffsetDateTime::now_utc() - 2 * AUTHORITY_LIFETIME));
    assert!(matches!(cert(&dir, &[]), Err(CertError::Expired { .. })));

    let serial = || {
        let section = sections(&text(&dir, "ca.pem")).next().unwrap();
        section.parse_x509().unwrap().raw_serial().to_vec()
    };
    let (key, old_serial) = (text(&dir, AUTHORITY_KEY), serial());
    fs::remove_file(dir.path().join("ca.pem")).unwrap();
    cert(&dir, &[]).unwrap();
    assert_eq!(text(&dir, AUTHORITY_KEY), key);
    assert_ne!(serial(), old_serial);
    assert!(Tls::open(dir.path()).unwrap().can_accept());
}

#[test]
fn the_message_tells_a_new_authority_from_a_renewed_one() {
    let dir = TempDir::new().unwrap();
    assert!(cert(&dir, &[]).unwrap().starts_with("Created a certificate authority and"));
    assert!(cert(&dir, &[]).unwrap().starts_with("Created a new certificate for"));

    fs::remove_file(dir.path().join("ca.pem")).unwrap();
    assert!(cert(&dir, &[]).unwrap().contains("for the authority's existing key"));
}

#[test]
fn a_failed_renewal_changes_nothing() {
    let dir = TempDir::new().unwrap();
    cert(&dir, &[]).unwrap();
    let before = FILES.map(|file| text(&dir, file));
    let key = dir.path().join(AUTHORITY_KEY);

    fs::write(&key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(matches!(cert(&dir, &[]), Err(CertError::OtherKey(_))));
    fs::write(&key, "nonsense").unwrap();
    assert!(matches!(cert(&dir, &[]), Err(CertError::Key(_))));
    fs::remove_file(&key).unwrap();
    assert!(matches!(cert(&dir, &[]), Err(CertError::NoKey(_))));
    assert_eq!(FILES.map(|file| text(&dir, file)), before);
}

#[test]
fn a_renewed_authority_of_another_tool_works_with_the_old_files() {
    let mut params = authority_params(OffsetDateTime::now_utc());
    let country = rcgen::DnValue::PrintableString("DE".try_into().unwrap());
    params.distinguished_name.push(DnType::CountryName, country);
    params.distinguished_name.push(DnType::CommonName, "Büro");
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);
    let dir = with_authority(&params);
    cert(&dir, &[]).unwrap();
    let [old_authority, old_certificate, _] = FILES.map(|file| text(&dir, file));

    fs::remove_file(dir.path().join("ca.pem")).unwrap();
    cert(&dir, &[]).unwrap();
    assert_eq!(check_certificate(&old_authority, &text(&dir, "store.pem")), Ok(()));
    assert_eq!(check_certificate(&text(&dir, "ca.pem"), &old_certificate), Ok(()));
    assert_eq!(key_ids(&text(&dir, "ca.pem"))[0], key_ids(&old_authority)[0]);
}

#[test]
fn an_authority_is_not_replaced_by_accident() {
    let dir = TempDir::new().unwrap();
    cert(&dir, &[]).unwrap();
    let before = text(&dir, "store.pem");
    let remove = |file| fs::remove_file(dir.path().join(file)).unwrap();

    remove("ca.pem");
    remove(AUTHORITY_KEY);
    assert!(matches!(cert(&dir, &[]), Err(CertError::NoKey(_))));

    let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    fs::write(dir.path().join(AUTHORITY_KEY), other.serialize_pem()).unwrap();
    assert!(matches!(cert(&dir, &[]), Err(CertError::Renewal(why)) if why.contains("signed")));
    assert_eq!(text(&dir, "store.pem"), before);

    remove("store.pem");
    assert!(matches!(cert(&dir, &[]), Err(CertError::Renewal(why)) if why.contains("name")));
    assert!(!dir.path().join("ca.pem").exists());
}
