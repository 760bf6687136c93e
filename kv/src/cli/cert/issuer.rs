//! Finds out how a certificate refers to its authority, so that a renewed one can match.

use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyIdMethod, KeyPair};
use x509_parser::certificate::X509Certificate;
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::extensions::{AuthorityKeyIdentifier, ParsedExtension};
use x509_parser::x509::X509Name;

use super::sections;

/// Returns a new certificate for the authority that has signed `chain`, with the same name and key
/// identifier. Fails with the reason if it could not stand in for the old one.
pub(super) fn renew(
    mut params: CertificateParams,
    key: &KeyPair,
    chain: &str,
) -> Result<String, &'static str> {
    const DAMAGED: &str = "store.pem is damaged";
    const NAME: &str = "the authority's name has a form that this command cannot write";
    let section = sections(chain).last().ok_or(DAMAGED)?;
    let signed = section.parse_x509().map_err(|_| DAMAGED)?;

    let own_name = params.distinguished_name;
    params.distinguished_name = name_of(signed.issuer()).ok_or(NAME)?;
    // Stores only compare names, but OpenSSL's clients also compare these.
    match reference_in(&signed) {
        Some(AuthorityKeyIdentifier {
            key_identifier: Some(id),
            authority_cert_serial: None,
            ..
        }) => params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec()),
        Some(_) => return Err("store.pem is tied to the serial number of the old authority"),
        // Early releases left it out, and derived it from the key as this one does.
        None if params.distinguished_name == own_name => {}
        None => return Err("store.pem does not have the identifier of the authority's key"),
    }

    let renewed = params.self_signed(key).map_err(|_| NAME)?;
    let (_, details) = x509_parser::parse_x509_certificate(renewed.der()).map_err(|_| NAME)?;
    if signed.verify_signature(Some(details.public_key())).is_err() {
        return Err("store.pem was not signed with ca-key.pem");
    }
    if details.subject().as_raw() != signed.issuer().as_raw() {
        return Err(NAME);
    }
    Ok(renewed.pem())
}

/// Names are compared byte by byte, so each part keeps its type of string.
fn name_of(name: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut copy = DistinguishedName::new();
    for part in name.iter_attributes() {
        let text = part.as_str().ok()?;
        let value = match part.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        copy.push(DnType::from_oid(&Vec::from_iter(part.attr_type().iter()?)), value);
    }
    Some(copy)
}

fn reference_in<'a>(signed: &'a X509Certificate<'a>) -> Option<&'a AuthorityKeyIdentifier<'a>> {
    signed.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(reference) => Some(reference),
        _ => None,
    })
}
