//! Recognizes what operators wrap a backup in, so that `restore` doesn't call it damaged.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// The offset and bytes of a signature, what it means, and a command that writes the content to
/// standard output. An archive of tar begins with any file name, so it comes first.
const FORMATS: [(u64, &[u8], &str, &str); 15] = [
    (257, b"ustar", "a tar archive", "tar -xOf"),
    (0, b"\x1f\x8b", "compressed with gzip", "gzip -dc"),
    (0, b"\x1f\x9d", "compressed with compress", "gzip -dc"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (0, b"\x50\x2a\x4d\x18", "compressed with pzstd", "zstd -dc"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "xz -dc"),
    (0, b"\x5d\0\0", "compressed with lzma", "xz -dc"),
    (0, b"BZh", "compressed with bzip2", "bzip2 -dc"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc"),
    (0, b"LZIP", "compressed with lzip", "lzip -dc"),
    (0, b"\x89LZO", "compressed with lzop", "lzop -dc"),
    (0, b"PK\x03\x04", "a compressed zip archive", "unzip -p"),
    (0, b"7z\xbc\xaf", "a compressed 7z archive", "7z e -so"),
    (0, b"age-encryption.org/", "encrypted with age", "age -d"),
    (0, b"-----BEGIN PGP MESSAGE", "encrypted with GnuPG", "gpg -d"),
];

/// Returns what a file is and how to unpack it, if it has one of the known formats.
pub(super) fn recognize(file: &File) -> Option<(&'static str, &'static str)> {
    FORMATS.into_iter().find_map(|(offset, signature, what, command)| {
        let mut found = vec![0; signature.len()];
        file.read_exact_at(&mut found, offset).ok()?;
        (found == signature).then_some((what, command))
    })
}
