use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::*;

/// Creates certificates for a test.
pub(crate) fn certificates() -> TempDir {
    certificates_with(|_, _| {})
}

/// Creates certificates, after changing the parameters of the authority and of the store.
fn certificates_with(change: fn(&mut CertificateParams, &mut CertificateParams)) -> TempDir {
    let dir = TempDir::new().expect("a directory");
    let (authority, own) = (KeyPair::generate(), KeyPair::generate());
    let (authority, own) = (authority.expect("a key"), own.expect("a key"));
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let mut store = CertificateParams::new(vec![NAME.to_owned()]).expect("a name");
    change(&mut params, &mut store);
    let root = params.self_signed(&authority).expect("a certificate");
    let store = store.signed_by(&own, &Issuer::new(params, authority)).expect("a certificate");
    for (file, text) in FILES.iter().zip([root.pem(), store.pem(), own.serialize_pem()]) {
        std::fs::write(dir.path().join(file), text).expect("room");
    }
    dir
}

/// Adds the authorities of each directory to those of the other.
fn trust_each_other(dirs: [&TempDir; 2]) {
    let paths = dirs.map(|dir| dir.path().join(FILES[0]));
    let both = paths.each_ref().map(|path| read_pem(path).expect("it exists")).concat();
    paths.iter().for_each(|path| std::fs::write(path, &both).expect("room"));
}

fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let near = TcpStream::connect(listener.local_addr().expect("bound")).expect("listening");
    (near, listener.accept().expect("it connects").0)
}

pub(crate) fn open(dir: &TempDir) -> Arc<Tls> {
    Tls::open(dir.path()).expect("good certificates")
}

fn session(tls: &Tls, side: Side) -> Session {
    tls.session(side, Ipv4Addr::LOCALHOST.into()).expect("a certificate")
}

fn shake_hands(tls: &Tls, side: Side, socket: TcpStream) -> io::Result<MaybeTlsStream> {
    let stream = MaybeTlsStream::new(socket, Some(session(tls, side)));
    stream.handshake(Instant::now() + Duration::from_secs(60))?;
    Ok(stream)
}

/// Returns both ends of an encrypted connection.
pub(crate) fn pair() -> (MaybeTlsStream, MaybeTlsStream) {
    let dir = certificates();
    let tls = open(&dir);
    connect(&tls, &tls, Side::AcceptStore).expect("trusted")
}

fn connect(from: &Tls, to: &Tls, side: Side) -> io::Result<(MaybeTlsStream, MaybeTlsStream)> {
    let (near, far) = connection();
    std::thread::scope(|scope| {
        let far = scope.spawn(|| shake_hands(to, side, far));
        let near = shake_hands(from, Side::Connect, near);
        Ok((near?, far.join().expect("no panic")?))
    })
}

/// Connects, sends a byte, and returns whether it arrives.
fn passes(from: &Tls, to: &Tls, side: Side) -> bool {
    connect(from, to, side).is_ok_and(|(mut near, mut far)| {
        near.write_all(b"x").is_ok() && far.read(&mut [0]).is_ok_and(|read| read == 1)
    })
}

#[test]
fn data_and_the_end_of_a_connection_pass_through() {
    let (near, far) = pair();
    let data: Vec<u8> = (0..5_000_000_u32).map(|n| (n * 7) as u8).collect();
    std::thread::scope(|scope| {
        for (mut one, mut other) in [(&near, &far), (&far, &near)] {
            let data = &data;
            scope.spawn(move || one.write_all(data).expect("the other end reads"));
            scope.spawn(move || {
                let mut got = vec![0; data.len()];
                other.read_exact(&mut got).expect("all of it");
                assert!(got == *data);
            });
        }
    });
    near.finish().expect("connected");
    let mut rest = Vec::new();
    assert_eq!((&far).read_to_end(&mut rest).expect("an end in good order"), 0);
}

#[test]
fn only_a_certificate_of_the_cluster_connects_as_a_store() {
    let (own, other, tool) = (certificates(), certificates(), TempDir::new().expect("a dir"));
    std::fs::copy(own.path().join(FILES[0]), tool.path().join(FILES[0])).expect("room");
    let (tls, stranger, tool) = (open(&own), open(&other), open(&tool));
    assert!(tls.can_accept() && !tool.can_accept());
    let as_store = |from: &Tls| passes(from, &tls, Side::AcceptStore);
    assert!(as_store(&tls) && !as_store(&stranger) && !as_store(&tool));
    assert!(passes(&tool, &tls, Side::AcceptClient));
}

#[test]
fn new_connections_use_changed_files() {
    let (old, new) = (certificates(), certificates());
    // It only trusts the new authority.
    let later = open(&new);
    later.loaded.lock().looked += DAY;
    trust_each_other([&old, &new]);
    let tls = open(&old);
    for file in FILES {
        std::fs::copy(new.path().join(file), old.path().join(file)).expect("room");
    }
    tls.loaded.lock().changed = [None; 3];
    tls.loaded.lock().looked -= LOOK_PERIOD;
    assert!(passes(&later, &tls, Side::AcceptStore));
}

#[test]
fn files_are_checked_without_a_connection() {
    let dir = certificates();
    let tls = open(&dir);
    std::fs::remove_file(dir.path().join(FILES[2])).expect("it exists");
    tls.loaded.lock().looked -= LOOK_PERIOD;

    let began = Instant::now();
    while tls.loaded.lock().refusal.is_none() {
        assert!(began.elapsed().as_secs() < 60, "it never looks");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn the_authority_only_changes_in_steps_that_keep_the_stores_connected() {
    let dir = certificates();
    let texts = |dir: &TempDir| FILES.map(|it| read_pem(&dir.path().join(it)).expect("it exists"));
    let (old, new) = (texts(&dir), texts(&certificates()));
    let both = format!("{}{}", old[0], new[0]);
    let tls = open(&dir);
    tls.loaded.lock().looked += DAY;

    let takes = |authorities: &String, [_, certificate, key]: &[String; 3]| {
        for (file, text) in FILES.iter().zip([authorities, certificate, key]) {
            std::fs::write(dir.path().join(file), text).expect("room");
        }
        let before = tls.configs().certificates;
        tls.reload();
        before != tls.configs().certificates
    };
    assert!(!takes(&new[0], &new) && !takes(&both, &new));
    assert!(takes(&both, &old) && !takes(&new[0], &new));
    assert!(takes(&both, &new) && takes(&new[0], &new));

    let other = open(&certificates()).configs().certificates;
    let expired = tls.expiry().expect("a certificate") + DAY;
    assert_eq!(other.check_against(&tls.configs().certificates, expired), Ok(()));
}

/// Returns directories that stores can't use, each with a part of its error.
fn unusable() -> Vec<(TempDir, &'static str)> {
    let with_other = |file: &str| {
        let dir = certificates();
        std::fs::copy(certificates().path().join(file), dir.path().join(file)).expect("room");
        dir
    };
    vec![
        (certificates_with(|_, store| store.subject_alt_names.clear()), "DNS:raftkv"),
        (
            certificates_with(|_, store| store.extended_key_usages = vec![ServerAuth]),
            "serverAuth and clientAuth",
        ),
        (
            certificates_with(|_, store| store.extended_key_usages = vec![ClientAuth]),
            "serverAuth and clientAuth",
        ),
        (certificates_with(|_, store| store.not_after = date_time_ymd(2001, 1, 1)), "expired on"),
        (
            certificates_with(|_, store| store.not_before = date_time_ymd(4000, 1, 1)),
            "not valid before",
        ),
        (certificates_with(|root, _| root.not_after = date_time_ymd(2001, 1, 1)), "ca.pem expired"),
        (with_other(FILES[0]), "not signed by an authority"),
        (with_other(FILES[2]), "not the key"),
    ]
}

#[test]
fn an_unusable_certificate_is_refused_and_replaces_no_good_one() {
    let dir = certificates();
    let (tls, peer) = (open(&dir), open(&dir));
    let still_works = || {
        tls.reload();
        passes(&peer, &tls, Side::AcceptStore)
    };
    // The peer must not follow the changes.
    peer.loaded.lock().looked += DAY;

    for (bad, why) in unusable() {
        let error = Tls::open(bad.path()).expect_err(why).to_string();
        assert!(error.contains(why), "{why}: {error}");
        assert!(!Tls::open_client(bad.path()).expect("only needs ca.pem").can_accept());

        for file in FILES {
            std::fs::copy(bad.path().join(file), dir.path().join(file)).expect("room");
        }
        assert!(still_works(), "{why}");
    }
    std::fs::remove_file(dir.path().join(FILES[1])).expect("it exists");
    assert!(still_works());
}

#[test]
fn refused_files_are_tried_again_without_a_change() {
    let (dir, new) =
        (certificates(), certificates_with(|root, _| root.not_after = date_time_ymd(3000, 1, 1)));
    trust_each_other([&dir, &new]);
    let tls = open(&dir);
    std::fs::remove_file(dir.path().join(FILES[2])).expect("it exists");
    tls.reload();

    for file in FILES {
        std::fs::copy(new.path().join(file), dir.path().join(file)).expect("room");
    }
    tls.loaded.lock().changed = changes(dir.path());
    tls.loaded.lock().looked -= LOOK_PERIOD;
    assert_eq!(tls.expiry(), Some(date_time_ymd(3000, 1, 1).into()));
}

#[test]
fn files_are_read_as_editors_save_them() {
    let forms: [fn(&str) -> Vec<u8>; 5] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
        |text| text.replace('\n', "\r").into(),
        |text| format!("  {}", text.replace('\n', " \n\n  ")).into(),
        |text| text.trim_end().repeat(2).into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    for form in forms {
        let dir = certificates();
        for path in FILES.map(|file| dir.path().join(file)) {
            let text = std::fs::read_to_string(&path).expect("it exists");
            std::fs::write(path, form(&text)).expect("room");
        }
        assert!(open(&dir).can_accept());
    }
}

#[test]
fn a_half_closed_connection_still_carries_the_reply() {
    let (mut near, mut far) = pair();
    near.write_all(b"question").expect("connected");
    near.finish().expect("connected");
    assert_eq!(io::read_to_string(&far).expect("an end"), "question");

    far.write_all(b"reply").expect("connected");
    drop(far);
    assert_eq!(io::read_to_string(&near).expect("an end"), "reply");
}

#[test]
fn a_peer_without_tls_is_named_as_such() {
    let dir = certificates();
    for side in [Side::Connect, Side::AcceptStore, Side::AcceptClient] {
        let (near, mut far) = connection();
        far.write_all(b"PING\r\n").expect("connected");
        let error = shake_hands(&open(&dir), side, near).expect_err("not a handshake");
        assert_eq!(error.to_string(), "the other side does not use TLS");
    }
}

/// Runs a handshake in memory, and returns the accepting side and its peer.
fn accept_tls12(side: Side) -> io::Result<(Session, Session)> {
    let dir = certificates();
    let tls = open(&dir);
    let authorities = certificates::read(&dir.path().join(FILES[0])).expect("valid");
    let roots = certificates::roots(&authorities).expect("valid");
    let config =
        ClientConfig::builder_with_provider(Arc::clone(tls.configs().connect.crypto_provider()))
            .with_protocol_versions(&[&TLS12])
            .expect("supported")
            .with_root_certificates(roots);
    tls.loaded.lock().configs.connect = Arc::new(config.with_no_client_auth());

    let mut server = session(&tls, side);
    let mut client = session(&tls, Side::Connect);
    while client.has_unsent() {
        server.decrypt(&records(&mut client), &mut io::sink())?;
        client.decrypt(&records(&mut server), &mut io::sink())?;
    }
    Ok((server, client))
}

fn records(session: &mut Session) -> Vec<u8> {
    let mut records = Vec::new();
    session.send(&mut records).expect("room");
    records
}

#[test]
fn only_clients_may_use_tls12() {
    let (server, client) = accept_tls12(Side::AcceptClient).expect("accepted");
    assert!(!server.is_handshaking() && !client.is_handshaking());

    let error = accept_tls12(Side::AcceptStore).expect_err("refused");
    assert!(error.to_string().contains("incompatible"), "{error}");
}

#[test]
fn a_session_counts_its_buffers_and_keeps_no_plaintext() {
    let (mut server, mut client) = accept_tls12(Side::AcceptClient).expect("accepted");
    let data = vec![7; 1 << 20];
    let idle = client.held_bytes();
    let taken = client.encrypt(&[io::IoSlice::new(&data)]).expect("connected");
    assert_eq!(taken, 64 << 10);
    assert!(client.held_bytes() >= idle + taken);
    let records = records(&mut client);
    assert_eq!(client.held_bytes(), idle);

    let (start, rest) = records.split_at(16_000);
    let idle = server.held_bytes();
    let mut plaintext = Vec::new();
    server.decrypt(start, &mut plaintext).expect("valid");
    assert_eq!(server.held_bytes(), idle + start.len());
    server.decrypt(rest, &mut plaintext).expect("valid");
    assert!(plaintext == data[..taken]);
}
