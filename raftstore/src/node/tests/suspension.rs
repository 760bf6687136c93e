//! Leases depend on a clock that goes on while the machine is suspended.

use std::process::Command;

use rustix::time::{ClockId, clock_gettime};

use crate::node::now;
use crate::testing::require;

#[test]
fn the_loop_has_the_time_since_boot() {
    let since_boot = || {
        let time = clock_gettime(ClockId::Boottime);
        (time.tv_sec * 1_000_000 + time.tv_nsec / 1000).cast_unsigned()
    };
    let times = [since_boot(), now(), since_boot()];
    assert!(times.is_sorted(), "{times:?}");
}

/// On a machine that has never slept, a clock that would stand still passes the test above. So this
/// repeats it in a time namespace, whose clocks differ as they do after a day of sleep.
#[test]
fn that_includes_a_suspension() {
    let after_sleep = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--time", "--boottime=86400", "--fork"]);
        unshare
    };
    let works = after_sleep().arg("true").output().is_ok_and(|it| it.status.success());
    if !require(works, "`unshare` from util-linux, and the right to create a time namespace") {
        return;
    }

    let tests = std::env::current_exe().expect("this program exists");
    let ran = after_sleep().arg(tests).arg("the_loop_has_the_time_since_boot").output();
    let says = String::from_utf8(ran.expect("it starts").stdout).expect("text");
    assert!(says.contains(" 1 passed;"), "{says}");
}
