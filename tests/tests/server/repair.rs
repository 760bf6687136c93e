//! `raftkv ctl repair`, as an operator uses it.

use harness::processes::{LONG, RedisClient, wait_for};

use crate::program::run;
use crate::regions::{list_until, must, start_current};

#[test]
fn one_survivor_of_three_goes_on_and_refuses_the_others() {
    let mut stores = start_current(3);
    let at = stores.address(0);
    let ctl = |words: &str| run(&Vec::from_iter(format!("ctl --address {at} {words}").split(' ')));
    let await_words = |words: &str, code: i32, expected: &str| {
        let is_said = || Some(ctl(words)).filter(|it| it.0 == code && it.1.contains(expected));
        wait_for(expected, LONG, is_said).unwrap_or_else(|why| panic!("{why}: {:?}", ctl(words)));
    };
    let await_reply = |command: &str, expected: &str| {
        let reply = || {
            let mut client = RedisClient::open(at, LONG).ok()?;
            client.send(format!("{command}\r\n").as_bytes()).ok()?;
            format!("{:?}", client.reply()).contains(expected).then_some(())
        };
        wait_for(expected, LONG, reply).unwrap();
    };
    must(at, "SET key before");
    await_reply("GET key", "before");

    await_words("repair", 1, "name the lost stores");
    await_words("repair 9", 1, "no store 9");
    await_words("repair 1 --accept-loss", 1, "store 1 still answers");
    await_words("remove 3 --accept-loss", 2, "only works with `repair`");
    await_reply("CTL REPAIR 2 3", "store 2 still answers");

    stores.kill(2).unwrap();
    await_words("repair 3 --accept-loss", 0, "nothing was changed");
    stores.kill(1).unwrap();
    await_reply("CTL REPAIR 3", "store 2 does not answer");
    await_words("stores", 0, "raftkv ctl repair");
    await_words("repair 2,3", 0, "writes=at-risk drops_entries=");
    await_words("repair 2,3", 0, "survivors=1\n");
    await_reply("SET key refused", "raftkv ctl repair");
    assert!(!stores.log(0).contains("for good"), "nothing is fenced so far");

    for _ in 0..2 {
        let (code, says) = ctl("repair 2 3 --accept-loss");
        assert!(code == 0 && says.contains("every region has a leader"), "{says}");
    }
    await_reply("GET key", "before");
    must(at, "SET key after");
    list_until(at, "CTL STORES", |all| all.len() == 1);

    await_reply("CTL REGIONS", " copies=1/3");
    await_words("stores", 0, "1 region has fewer copies");

    let dirs = [1, 2].map(|store| stores.data(store).display().to_string());
    let is_refused = |options: &[&str]| {
        let (code, says) = run(&[&["server", "--data", &dirs[0]], options].concat());
        assert!(code == 3 && says.contains("given up") && says.contains("--backup"), "{says}");
        assert!(!says.contains("delete") && !says.contains("removed"), "{says}");
    };
    is_refused(&[]);
    // The next start knows it even before it finds its port taken.
    is_refused(&["--listen", &at.to_string()]);

    let file = format!("{}.backup", dirs[0]);
    let (code, says) = run(&["recover", &dirs[0], &dirs[1], "--backup", &file, "--accept-loss"]);
    assert_eq!(code, 0, "{says}");
    assert!(String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains("before"));
}
