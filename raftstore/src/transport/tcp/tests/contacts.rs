//! What counts as a sign of life.

use super::*;
use crate::identity::Settings;

/// Returns what store 1 makes of `other` at the address of store 2, once it has failed to connect.
/// `other` never reaches store 1.
fn found(first: &Arc<Claim>, other: &Arc<Claim>, tls: [Option<Arc<Tls>>; 2]) -> (Contact, String) {
    let (port, mute) = (listener(), listener());
    let (at, [own, theirs]) = (address(&port), tls);
    let _other = station_with(other, port, (S1, address(&mute)), |config| config.tls = theirs);
    let one = station_with(first, listener(), (S2, at.clone()), |config| config.tls = own);

    one.mailbox.wait("a failed attempt", |seen| seen.lost > 0);
    (one.transport.contacts()[&S2].clone(), at)
}

#[test]
fn a_connection_in_one_direction_is_a_sign_of_life_for_both_stores() {
    let (port, mute) = (listener(), listener());
    let [first, second] = founded(1, [S1, S2]);
    let one = station(&first, listener(), (S2, address(&port)));
    let two = station(&second, port, (S1, address(&mute)));

    one.transport.send(S2, request(1)).expect("it waits for the connection");
    two.mailbox.wait_for(&request(1));
    assert_eq!(one.transport.contacts(), [(S2, Contact::Partial)].into());
    assert_eq!(two.transport.contacts(), [(S1, Contact::Partial)].into());
}

#[test]
fn a_store_with_other_settings_lives_but_a_replacement_does_not_count() {
    let [first, second, third] = founded(1, [S1, S2, StoreId(3)]);
    let [_, of_other_cluster, _] = founded(2, [S1, S2, StoreId(3)]);
    for claim in [&second, &of_other_cluster] {
        claim.set_settings(Settings { has_leases: true, ..Settings::default() });
    }

    assert_eq!(found(&first, &second, [None, None]).0, Contact::Partial);
    assert_eq!(found(&first, &third, [None, None]).0, Contact::Silent);
    assert_eq!(found(&first, &of_other_cluster, [None, None]).0, Contact::Silent);

    let [_, restored, _] = founded(3, [S1, S2, StoreId(3)]);
    assert_eq!(found(&first, &restored, [None, None]).0, Contact::Foreign);
}

#[test]
fn a_merely_open_port_is_no_sign_of_life() {
    let dir = certificates();
    for tls in [None, Some(open(&dir))] {
        let (port, [first, _]) = (listener(), founded(1, [S1, S2]));
        let one = station_with(&first, listener(), (S2, address(&port)), |config| config.tls = tls);
        drop(port.accept());

        one.mailbox.wait("a failed attempt", |seen| seen.lost > 0);
        assert_eq!(one.transport.contacts(), [(S2, Contact::Silent)].into());
    }
}

#[test]
fn a_wrong_or_missing_certificate_hides_who_answers() {
    let (ours, theirs) = (certificates(), certificates());
    let [first, second] = founded(1, [S1, S2]);
    for dirs in [[Some(&ours), Some(&theirs)], [Some(&ours), None], [None, Some(&theirs)]] {
        let (contact, at) = found(&first, &second, dirs.map(|dir| dir.map(open)));
        assert_eq!(contact, Contact::Hidden(at), "{dirs:?}");
    }
}

#[test]
fn a_refused_caller_is_a_sign_of_life_even_if_its_address_is_unknown() {
    let (ours, theirs) = (certificates(), certificates());
    let [first, second] = founded(1, [S1, S2]);
    second.set_settings(Settings { has_leases: true, ..Settings::default() });

    let hidden = Contact::Hidden("127.0.0.1".to_owned());
    for (dir, store, expected) in
        [(&ours, S2, Contact::Partial), (&theirs, Contact::CALLER, hidden)]
    {
        let one =
            station_with(&first, listener(), (S2, String::new()), |it| it.tls = Some(open(&ours)));
        let at = one.transport.address().to_string();
        let two = station_with(&second, listener(), (S1, at), |it| it.tls = Some(open(dir)));

        let is_seen = || first.contacts(one.transport.contacts()).get(&store) == Some(&expected);
        two.mailbox.wait("the sign of life", |_| is_seen());
    }
}
