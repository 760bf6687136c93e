//! What a [`Replica`](super::Replica) remembers in the note of the file `store`, as lines of
//! `name=value`. Lines with other names are kept.

/// The directory of the certificates, or nothing after `no_tls`.
#[cfg(feature = "tcp")]
pub(super) const TLS: &str = "tls=";

/// The store was founded without a state, so its log begins with the default one.
pub(super) const NO_STATE: &str = "state=none";

pub(super) fn get<'a>(note: &'a str, name: &str) -> Option<&'a str> {
    note.lines().find_map(|line| line.strip_prefix(name))
}

/// Sets a line, or removes it.
pub(super) fn set(note: &mut String, name: &str, value: Option<&str>) {
    let others = note.lines().filter(|line| !line.starts_with(name)).map(str::to_owned);
    *note =
        others.chain(value.map(|value| format!("{name}{value}"))).map(|line| line + "\n").collect();
}
