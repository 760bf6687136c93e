//! A store as a service: with a user of its own, and with limits on its process.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::processes::{ChildProcess, LONG, Ports, RedisClient, RedisReply, wait_for};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::program::{init, run};
use crate::{PROGRAM, report_missing};

const USER: u32 = 61234;
const AS_USER: &str = "exec setpriv --reuid 61234 --regid 61234 --clear-groups raftkv server";
const AS_ROOT: &str = "exec raftkv server";
const IN_IMAGE: &str = concat!("exec '", env!("CARGO_MANIFEST_DIR"), "/../kv/package/entrypoint'");

/// A place for one store, with a copy of the program that every user can run.
struct Machine {
    dir: TempDir,
    ports: Ports,
}

impl Machine {
    fn new() -> Machine {
        let dir = TempDir::new().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        Machine { dir, ports: Ports::reserve().unwrap() }
    }

    /// Returns a machine whose data belongs to `owner`, if this process may give files away.
    fn with_owner(owner: u32) -> Option<Machine> {
        let machine = Machine::new();
        let give = |id| chown(machine.at("data"), Some(id), Some(id));
        if give(USER).and_then(|()| give(owner)).is_err() {
            report_missing("other users (needs root)");
            return None;
        }
        Some(machine)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn address(&self, number: u16) -> String {
        format!("127.0.0.1:{}", self.ports.at(number))
    }

    /// Starts a single store, whose cluster root has created.
    fn start(&self, command: &str) -> ChildProcess {
        let peers = format!("1={}", self.address(1));
        if !self.at("data/store").exists() {
            init(self.at("data").to_str().unwrap(), &peers);
        }
        self.run(&format!("{command} --id 1 --peers {peers}"))
    }

    fn run(&self, command: &str) -> ChildProcess {
        let (dir, listen) = (self.dir.path().display(), self.address(0));
        let script = format!(
            "cd '{dir}'; install '{PROGRAM}' raftkv; PATH=$PWD:$PATH; {command} --data data --listen {listen}"
        );
        ChildProcess::start(Path::new("/bin/sh"), &["-c".into(), script], &self.at("log")).unwrap()
    }

    /// Starts the store, and waits until it serves.
    fn serve(&self, command: &str) -> (ChildProcess, RedisClient) {
        let mut process = self.start(command);
        let client = wait_for("service", LONG, || {
            assert_eq!(process.ended(), None, "{}", self.log());
            let mut client = RedisClient::open(self.address(0).parse().unwrap(), LONG).ok()?;
            client.call(&["AUTH", "secret"]).ok()?;
            client.call(&["SET", "probe", "1"]).ok()?.is_ok().then_some(client)
        });
        (process, client.unwrap())
    }

    /// Runs the store for one increment. Returns the count and the store's user.
    fn count(&self, command: &str) -> (i64, u32) {
        let (mut process, mut client) = self.serve(command);
        let RedisReply::Integer(count) = client.ask("INCR starts") else { panic!("no count") };
        let user = fs::metadata(format!("/proc/{}", process.id())).unwrap().uid();
        process.stop().unwrap();
        (count, user)
    }

    fn refuses(&self, command: &str, reason: &str) {
        fs::write(self.at("log"), "").unwrap();
        let mut process = self.start(command);
        let status = wait_for("the refusal", LONG, || process.ended()).unwrap();
        assert!(status.code() == Some(2) && self.log().contains(reason), "{}", self.log());
    }

    fn log(&self) -> String {
        fs::read_to_string(self.at("log")).unwrap()
    }
}

#[test]
fn the_service_starts_after_root_has_used_its_directory() {
    let Some(machine) = Machine::with_owner(USER) else { return };
    let [data, backup] = ["data", "backup"].map(|name| machine.at(name).display().to_string());
    assert_eq!(machine.count(AS_ROOT), (1, 0));
    assert_eq!(machine.count(AS_USER), (2, USER));

    assert_eq!(run(&["recover", &data, "--yes"]).0, 0);
    assert_eq!(machine.count(AS_USER), (3, USER));

    assert_eq!(run(&["recover", &data, "--backup", &backup]).0, 0);
    fs::remove_dir_all(&data).unwrap();
    chown(&machine.dir, Some(USER), Some(USER)).unwrap();
    let peers = format!("1={}", machine.address(1));
    assert_eq!(run(&["restore", &backup, &data, "--id", "1", "--peers", &peers]).0, 0);
    assert_eq!(machine.count(AS_USER), (4, USER));

    for kind in ["checkpoint-", "wal-0", "store"] {
        for file in fs::read_dir(&data).unwrap().map(Result::unwrap) {
            let is_foreign = file.file_name().to_str().unwrap().starts_with(kind);
            chown(file.path(), Some(if is_foreign { 0 } else { USER }), None).unwrap();
        }
        machine.refuses(AS_USER, "chown -R");
    }
}

/// Sends a line as `user`. Returns the first line of the reply, or closes the socket at once.
fn send_as(user: u32, address: &str, line: &str, waits: bool) -> String {
    let read = if waits { "head -n 1 <&3" } else { "" };
    let script = format!(
        "exec 3<>/dev/tcp/{}; printf '{line}\\r\\n' >&3; {read}",
        address.replace(':', "/")
    );
    let output =
        Command::new("bash").args(["-c", &script]).uid(user).current_dir("/").output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn without_a_password_only_the_own_account_and_root_are_served() {
    let Some(machine) = Machine::with_owner(USER) else { return };
    let (at, other) = (machine.address(0), USER + 1);
    let (mut store, mut root) = machine.serve(AS_USER);
    assert_eq!(send_as(USER, &at, "SET k own", true), "+OK\r\n");
    assert!(send_as(other, &at, "GET k", true).starts_with("-DENIED "));

    // This socket is closed before the store accepts it, and then seems to belong to root.
    store.signal(Signal::STOP).unwrap();
    send_as(other, &at, "SET k other", false);
    store.signal(Signal::CONT).unwrap();
    let is_refused =
        || root.ask("INFO stats").text().contains("rejected_connections:2").then_some(());
    wait_for("the refusal", LONG, is_refused).unwrap();
    assert_eq!(root.ask("GET k").text(), "own");

    store.stop().unwrap();
    let log = machine.log();
    assert!(log.contains("--password-file") && !log.contains("--no-password"), "{log}");
    let _store = machine.serve(&format!("{AS_USER} --no-password"));
    assert_eq!(send_as(other, &at, "EXISTS k", true), ":1\r\n");
}

#[test]
fn a_check_of_the_port_is_not_taken_for_another_account() {
    let machine = Machine::new();
    let (mut store, _) = machine.serve(AS_ROOT);
    let address = machine.address(0);

    // The store only sees these sockets when they have no owner any more.
    store.signal(Signal::STOP).unwrap();
    (0..50).for_each(|_| drop(std::net::TcpStream::connect(&address).unwrap()));
    store.signal(Signal::CONT).unwrap();

    let stats = RedisClient::open(address.parse().unwrap(), LONG).unwrap().ask("INFO stats").text();
    assert!(stats.contains("rejected_connections:0"), "{stats}");
    store.stop().unwrap();
    assert!(!machine.log().contains("rejected"), "{}", machine.log());
}

#[test]
fn without_a_choice_about_tls_stores_of_two_accounts_refuse_each_other() {
    let Some(machines) =
        [USER, USER + 1].map(Machine::with_owner).into_iter().collect::<Option<Vec<_>>>()
    else {
        return;
    };
    let peers = format!("1={},2={}", machines[0].address(1), machines[1].address(1));
    let start = |id: u32, options: &str| {
        let (machine, user) = (&machines[id as usize - 1], USER + id - 1);
        let command = AS_USER.replace(&USER.to_string(), &user.to_string());
        machine.run(&format!("{command} --id {id} --peers {peers} {options}"))
    };

    // Whether it calls or is called, the first store says nothing that would let the other one in.
    let (first, _second) = (start(1, ""), start(2, "--no-tls"));
    let says = |text| {
        machines[0]
            .log()
            .lines()
            .any(|line| line.contains(text) && line.contains("another account"))
    };
    wait_for("both refusals", LONG, || {
        (says("cannot reach store 2") && says("refused a connection")).then_some(())
    })
    .unwrap();
    assert!(!machines.iter().any(|it| it.log().contains("the cluster has been created")));

    drop(first);
    let _first = start(1, "--no-tls");
    wait_for("the cluster", LONG, || machines[0].log().find("the cluster has been created"))
        .unwrap();
}

#[test]
fn a_store_only_joins_those_that_its_account_can_talk_to() {
    let cases = [
        ((AS_USER, ""), (AS_ROOT, ""), false),
        ((AS_USER, "--no-tls"), (AS_ROOT, ""), false),
        ((AS_ROOT, "--no-password"), (AS_USER, ""), false),
        ((AS_ROOT, "--no-password"), (AS_USER, "--no-tls"), false),
        ((AS_USER, ""), (AS_USER, ""), true),
        ((AS_USER, ""), (AS_ROOT, "--no-tls"), true),
        ((AS_ROOT, "--no-password --no-tls"), (AS_USER, ""), true),
    ];
    for ((founder, its_options), (joiner, options), can_join) in cases {
        let [Some(old), Some(new)] = [USER; 2].map(Machine::with_owner) else { return };
        let (_founder, mut client) = old.serve(&format!("{founder} {its_options}"));
        let mut store = new.run(&format!("{joiner} {options} --join {}", old.address(0)));

        if can_join {
            let serves = || {
                assert_eq!(store.ended(), None, "{}", new.log());
                let mut client = RedisClient::open(new.address(0).parse().unwrap(), LONG).ok()?;
                client.call(&["SET", "k", "v"]).ok()?.is_ok().then_some(())
            };
            wait_for("service", LONG, serves).unwrap();
            continue;
        }
        let status = wait_for("the refusal", LONG, || store.ended()).unwrap();
        let log = new.log();
        assert_eq!(status.code(), Some(2), "{log}");
        assert!(log.contains("root (uid 0)") && log.contains(&format!("uid {USER}")), "{log}");
        assert_eq!(client.ask("CTL STORES").text().lines().count(), 1);
        assert_eq!(fs::read_dir(new.at("data")).unwrap().count(), 0);
    }
}

/// QEMU's user mode, gVisor and WSL 1 can't answer that question.
#[test]
fn the_benchmark_never_asks_who_owns_a_socket() {
    let trace = |command: &[&str]| {
        let dir = TempDir::new().unwrap();
        let mut strace = Command::new("strace");
        strace.args(["-f", "--seccomp-bpf", "-e", "trace=socket"]).args(command);
        let output = strace.current_dir(&dir).output().ok()?;
        Some((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
    };
    if !trace(&["true"]).is_some_and(|(works, _)| works) {
        return report_missing("strace");
    }

    let short = ["--clients", "1", "--duration", "0.1", "--warm-up", "0"];
    let (is_ok, calls) = trace(&[&[PROGRAM, "bench", "put"][..], &short].concat()).unwrap();
    assert!(is_ok && calls.contains("AF_INET") && !calls.contains("SOCK_DIAG"), "{calls}");
}

#[test]
fn a_directory_that_the_store_cannot_enter_gets_advice() {
    let Some(machine) = Machine::with_owner(0) else { return };
    fs::set_permissions(machine.at("data"), Permissions::from_mode(0o700)).unwrap();
    machine.refuses(AS_USER, "chown -R");
}

/// Starts one of two founders. Returns it with a function that takes its next message to systemd.
fn start_notifying(
    machines: &[Machine; 2],
    id: usize,
    election_timeout: &str,
) -> (ChildProcess, impl Fn() -> Option<String> + use<>) {
    let systemd = UnixDatagram::bind(machines[id - 1].at("notify")).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let peers = format!("1={},2={}", machines[0].address(1), machines[1].address(1));
    let options = format!("--id {id} --peers {peers} --election-timeout {election_timeout}");
    let store = machines[id - 1].run(&format!("NOTIFY_SOCKET=notify {AS_ROOT} {options}"));
    (store, move || {
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).ok()?;
        String::from_utf8(message[..length].to_vec()).ok()
    })
}

#[test]
fn systemd_hears_of_a_start_once_there_is_a_leader() {
    let machines = [Machine::new(), Machine::new()];
    // Ten of these timeouts outlast the test, so only a leader can end the wait.
    let (_store, message) = start_notifying(&machines, 1, "60s");
    let address = machines[0].address(0).parse().unwrap();
    let mut client = wait_for("the port", LONG, || RedisClient::open(address, LONG).ok()).unwrap();
    let mut has_had_election = || !client.ask("INFO raft").text().contains("\nterm:0\r");
    assert!(!has_had_election());

    let _leader = start_notifying(&machines, 2, "500ms");
    assert_eq!(wait_for("the message", LONG, message).unwrap(), "READY=1\n");
    assert!(has_had_election());
}

#[test]
fn systemd_hears_of_a_start_that_finds_no_quorum() {
    let machines = [Machine::new(), Machine::new()];
    let (_store, message) = start_notifying(&machines, 1, "100ms");
    assert_eq!(wait_for("the message", LONG, message).unwrap(), "READY=1\n");
}

/// In a user namespace without a map, all accounts look alike.
#[test]
fn a_cluster_that_cannot_tell_accounts_apart_names_a_remedy_that_works() {
    if !Command::new("unshare").args(["-U", "true"]).status().is_ok_and(|it| it.success()) {
        return report_missing("user namespaces");
    }
    let machine = Machine::new();
    let start = |before: &str, after: &str| {
        let (data, port) = (machine.at("data"), machine.ports.at(0));
        let data = data.display();
        let line =
            format!("{before} exec unshare -U '{PROGRAM}' --data '{data}' --port {port} {after}");
        fs::write(machine.at("log"), "").unwrap();
        ChildProcess::start(Path::new("/bin/sh"), &["-c".into(), line], &machine.at("log")).unwrap()
    };

    let (variables, options) =
        ("RAFTKV_NO_PASSWORD=true RAFTKV_NO_TLS=true", "--no-password --no-tls");
    let mut refused = start("", "");
    let status = wait_for("the refusal", LONG, || refused.ended()).unwrap();
    let log = machine.log();
    assert!(status.code() == Some(2) && log.contains(variables) && log.contains(options), "{log}");
    assert!(!log.contains("RestrictAddressFamilies"), "{log}");

    for (before, after) in [(&*format!("export {variables};"), ""), ("", options)] {
        let mut cluster = start(before, after);
        wait_for("the greeting", LONG, || machine.log().find("Ctrl-C stops")).unwrap();
        cluster.stop().unwrap();
        fs::remove_dir_all(machine.at("data")).unwrap();
    }
}

#[test]
fn the_image_gives_up_root_once_its_user_can_read_the_remembered_password() {
    let Some(machine) = Machine::with_owner(0) else { return };
    let password = machine.at("password");
    fs::write(&password, "secret").unwrap();
    fs::set_permissions(&password, Permissions::from_mode(0o600)).unwrap();
    assert_eq!(machine.count(&format!("{IN_IMAGE} --password-file password")), (1, 0));
    assert_eq!(machine.count(IN_IMAGE), (2, 0));
    assert!(machine.log().contains("running as root instead of user 7001: it can't read /"));

    chown(&password, Some(7001), None).unwrap();
    assert_eq!(machine.count(IN_IMAGE), (3, 7001));
}

#[test]
fn under_a_limit_of_the_process_a_store_refuses_writes_or_its_start() {
    for (limit, kib, options) in [("-v", 768 << 10, ""), ("-d", 528 << 10, "--max-memory 1gb")] {
        let machine = Machine::new();
        let within = |kib| format!("ulimit {limit} {kib}; exec raftkv server {options}");
        machine.refuses(&within(kib / 5), &format!("`ulimit {limit}`"));

        let (mut process, mut client) = machine.serve(&within(kib));
        let value = "x".repeat(250_000);
        let mut replies = (0..).map(|n| client.call(&["SET", &format!("k{n}"), &value]).unwrap());
        assert!(replies.any(|reply| reply.is_error("OOM command")));

        let greedy = "for i = 1, 2e7 do end return #string.rep('x', 6e7)";
        client.call(&["EVAL", greedy, "0"]).unwrap();
        assert_eq!(client.ask("STRLEN k0"), RedisReply::Integer(250_000));
        process.stop().unwrap();
    }
}

#[test]
fn a_store_at_the_lowest_data_limit_survives_large_writes() {
    let machine = Machine::new();
    machine.refuses("ulimit -d 100000; exec raftkv server", "at least ");
    let log = machine.log();
    let (kib, _) = log.split_once("at least ").unwrap().1.split_once(',').unwrap();
    let (mut process, mut client) =
        machine.serve(&format!("ulimit -d {kib}; {AS_ROOT} --wal direct"));

    // These start the threads of all paces.
    for script in ["for i = 1, 2e7 do end", "return #string.rep('x', 2e6)"] {
        client.call(&["EVAL", script, "0"]).unwrap();
    }
    let address = machine.address(0).parse().unwrap();
    std::thread::scope(|scope| {
        for key in 0..20 {
            scope.spawn(move || {
                let mut client = RedisClient::open(address, LONG).unwrap();
                client.ask("MULTI");
                client.ask(&format!("SETRANGE a{key} 4000000 x"));
                client.ask(&format!("COPY a{key} b{key}"));
                client.ask("EXEC");
            });
        }
    });
    assert_eq!(client.ask("PING").text(), "PONG");
    process.stop().unwrap();
}

#[test]
fn a_join_is_only_refused_if_two_stores_would_refuse_each_other() {
    let Some(first) = Machine::with_owner(USER) else { return };
    let (_founder, mut client) = first.serve(AS_USER);
    let join = |command| format!("{command} --join {}", first.address(0));
    let mut stores = || client.ask("CTL STORES").text().lines().count();

    let second = Machine::new();
    let mut refused = second.run(&join(AS_ROOT));
    let status = wait_for("the refusal", LONG, || refused.ended()).unwrap();
    let reason = format!("as root (uid 0), but the one at {} runs as uid {USER}", first.address(1));
    assert!(status.code() == Some(2) && second.log().contains(&reason), "{}", second.log());
    assert_eq!(stores(), 1);

    // This store checks no accounts, although the founder does.
    let _open = second.run(&(join(AS_ROOT) + " --no-tls"));
    wait_for("the second store", LONG, || second.log().find("Ctrl-C stops")).unwrap();
    let third = Machine::with_owner(USER).unwrap();
    let mut joined = third.run(&join(AS_USER));
    wait_for("the third store", LONG, || {
        assert_eq!(joined.ended(), None, "{}", third.log());
        (stores() == 3).then_some(())
    })
    .unwrap();
}
