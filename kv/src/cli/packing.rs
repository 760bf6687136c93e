//! Recognizes a file that is compressed, archived or encrypted, so that an error can say how to unpack it.

use std::fs::File;
use std::os::unix::fs::FileExt;

#[derive(Debug)]
pub(crate) struct Packing {
    /// Completes the sentence "The file is ...".
    pub(super) what: &'static str,
    /// Writes the content to standard output, if the name of the file follows.
    pub(super) unpack: &'static str,
}

/// The offset and the bytes of each signature, and the fields of its [`Packing`]. An archive of tar begins
/// with the name of a file, which could look like any other signature.
const KNOWN: [(u64, &[u8], &str, &str); 13] = [
    (257, b"ustar", "a tar archive", "tar -xOf"),
    (0, b"\x1f\x8b", "compressed with gzip", "gzip -dc <"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc <"),
    (0, b"\x50\x2a\x4d\x18", "compressed with zstd", "zstd -dc <"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "xz -dc <"),
    (0, b"BZh", "compressed with bzip2", "bzip2 -dc <"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc <"),
    (0, b"LZIP", "compressed with lzip", "lzip -dc <"),
    (0, b"PK\x03\x04", "a zip archive", "unzip -p"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", "7z x -so"),
    (0, b"Salted__", "encrypted with OpenSSL", "openssl enc -d -CIPHER -in"),
    (0, b"age-encryption.org/", "encrypted with age", "age -d -i KEY"),
    (0, b"-----BEGIN PGP MESSAGE", "encrypted with PGP", "gpg -d"),
];

impl Packing {
    pub(super) fn of(file: &File) -> Option<Packing> {
        let has = |offset, signature: &[u8]| {
            let mut found = vec![0; signature.len()];
            file.read_exact_at(&mut found, offset).is_ok() && found == signature
        };
        let known = KNOWN.into_iter().find(|(offset, signature, ..)| has(*offset, signature));
        known.map(|(_, _, what, unpack)| Packing { what, unpack })
    }
}
