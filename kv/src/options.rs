//! Settings that the server, its clients and the program share: addresses and the password.

use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub(crate) use raftstore::transport::address::{host_of, is_address, is_unspecified};

#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct ConnectArgs {
    /// File with the password for the cluster
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Directory with ca.pem, if the stores use TLS
    #[arg(long, value_name = "DIR")]
    pub tls: Option<PathBuf>,
}

pub(crate) const ALLOW_MEMORY_FS_HELP: &str = "Create the store even on a file system in memory, such as tmpfs, \
    where a restart of the machine loses all data";

pub(crate) const WAL_HELP: &str = "How the Raft log is written: mapped (through a memory mapping), direct \
    (bypassing the page cache) or written (with ordinary writes). The file format is the same, so you can \
    switch at any restart [default: mapped]";

/// Protects against the wrong file, such as a device that never ends.
const PASSWORD_BYTES_MAX: usize = 64 << 10;

/// Reads the password, without the byte order mark and the newline that editors add.
pub(crate) fn read_password(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(PASSWORD_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > PASSWORD_BYTES_MAX {
        return Err(io::Error::other("the file is too large; write only the password to it"));
    }

    // A password needn't be text.
    let (text, _, is_binary) = encoding_rs::UTF_8.decode(&bytes);
    let binary = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    match if is_binary { binary } else { text.as_bytes() }.trim_ascii_end() {
        b"" => Err(io::Error::other("the file is empty; write the password to it")),
        password => Ok(password.to_vec()),
    }
}

/// Matches what file systems, storage servers and desktops put in a directory that counts as empty.
pub(crate) fn comes_with_volume(name: &str) -> bool {
    const NAMES: &str = "lost+found .snapshot .snapshots .snap .zfs .ckpt ~snapshot #snapshot \
        #recycle @eaDir .etc aquota.user aquota.group quota.user quota.group .keep .gitkeep \
        .gitignore .placeholder .DS_Store .localized .fseventsd .Spotlight-V100 .TemporaryItems \
        .DocumentRevisions-V100 .metadata_never_index .VolumeIcon.icns .directory $RECYCLE.BIN \
        desktop.ini Thumbs.db";
    NAMES.split(' ').chain(["System Volume Information"]).any(|it| it.eq_ignore_ascii_case(name))
        || [".Trash", ".trash", ".nfs", "._"].iter().any(|start| name.starts_with(start))
}

/// Returns whether the host is a name, rather than an IP address.
pub(crate) fn has_host_name(address: &str) -> bool {
    host_of(address).parse::<IpAddr>().is_err()
}

pub(crate) fn address(text: &str) -> Result<String, String> {
    let text = text.trim();
    match is_address(text) {
        true => Ok(text.to_owned()),
        false => Err("not a valid address; use HOST:PORT".to_owned()),
    }
}

/// Parses an address that other stores connect to.
pub(crate) fn reachable(text: &str) -> Result<String, String> {
    match is_unspecified(text) {
        true => Err("other stores cannot connect to it; use the actual address".to_owned()),
        false => address(text),
    }
}

/// Parses an address that clients are sent to.
pub(crate) fn reachable_by_clients(text: &str) -> Result<String, String> {
    match is_unspecified(text) {
        true => Err("clients cannot connect to it; use the actual address".to_owned()),
        false => address(text),
    }
}

pub(crate) fn port_of(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default()
}

/// Adds `k` to the port, or returns `None` if that's too high.
pub(crate) fn port_after(address: &str, k: u16) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    Some(format!("{host}:{}", port_of(address).checked_add(k)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_read_however_it_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            read_password(file.path()).map_err(|error| error.to_string())
        };
        for saved in
            [&b"pw"[..], b"\xef\xbb\xbfpw\r\n", b"\xff\xfep\0w\0\r\0\n\0", b"\xfe\xff\0p\0w"]
        {
            assert_eq!(read(saved), Ok(b"pw".to_vec()), "{saved:?}");
        }
        for saved in [&b"\xe4\xff\n"[..], b"\xef\xbb\xbf\xe4\xff"] {
            assert_eq!(read(saved), Ok(b"\xe4\xff".to_vec()), "{saved:?}");
        }
        assert!(read(b"\xef\xbb\xbf\r\n").unwrap_err().contains("empty"));
        assert!(read(&vec![b'x'; PASSWORD_BYTES_MAX + 1]).unwrap_err().contains("too large"));
    }

    #[test]
    fn an_address_has_no_control_characters() {
        assert!(address("a\0\x1b[2J:1").is_err());
        assert_eq!(address(" a:1\r").as_deref(), Ok("a:1"));
    }

    #[test]
    fn ports_follow_each_other() {
        assert_eq!(port_after("[::1]:9100", 2), Some("[::1]:9102".to_owned()));
        assert_eq!(port_after("a:65535", 0), Some("a:65535".to_owned()));
        assert_eq!(port_after("a:65535", 1), None);
    }
}
